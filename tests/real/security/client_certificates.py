#!/usr/bin/env python3
"""Tests authentication with client certificates on HTTPS and gRPC: `moonkeeper users certificate`, a configured
CA, permissions, revocation, and certificates that must be rejected."""
import contextlib
import copy
import http.client
import os
import pathlib
import socket
import ssl
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from certificates import (
    CLIENT_AUTH,
    DAY,
    IS_CA,
    SERVER_AUTH,
    Key,
    TokenKey,
    client_context,
    openssl,  # noqa: E402
    subject,
    usage,
    write,
)
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from scheduling import cpu_bound  # noqa: E402
from secured import SETTINGS, TIMEOUT, bearer, request, secured_cluster, users  # noqa: E402

WHO = (
    'require("moonkeeper").http.route("GET", "/who", function(req) return { body = req.user or "nobody" } end,'
    ' { permission = "public" })'
)
LARGE = b"x" * 100000  # more than an unauthenticated client may send


@cpu_bound
class ClientCertificates(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.directory = cls.enterClassContext(tempfile.TemporaryDirectory(prefix="moonkeeper-"))
        cls.ca, cls.key = Key(cls.directory, "ca"), Key(cls.directory)
        cls.ca_file = write(cls.directory, cls.ca.self_signed())
        script = pathlib.Path(cls.directory, "who.lua")
        script.write_text(WHO)
        cls.cluster = cls.enterClassContext(
            secured_cluster(
                n=2, tls=f'client_ca = "{cls.ca_file}"', apps=f'{{ script = "{script}" }}'
            )
        )
        cls.node = cls.cluster.nodes[0]
        cls.token = users(cls.node, "add", "app", "--write", "app/", "--observe")
        cls.other_token = users(cls.node, "add", "other", "--observe")
        for node in cls.cluster.nodes:
            wait_until(
                lambda: request(node, "GET", "/who")[0]
                == request(node, "GET", "/version")[0]
                == 200,
                TIMEOUT,
                "the routes",
            )

    def run_command(self, name, token, *flags):
        """Returns the result of `users certificate`, and its directory."""
        directory = pathlib.Path(tempfile.mkdtemp(dir=self.directory), "tls")
        env = {"MOONKEEPER_TOKEN": token} if token else {"MOONKEEPER_DATA_DIR": self.node.data}
        return moonkeeper("users", "certificate", name, str(directory), *flags, env=env), directory

    def issued(self, name, token):
        """Returns a TLS context that uses all three files of `users certificate`."""
        result, directory = self.run_command(name, token)
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual((directory / "client.key").stat().st_mode & 0o777, 0o600)
        context = ssl.create_default_context(cafile=directory / "ca.pem")
        context.load_cert_chain(directory / "client.pem", directory / "client.key")
        return context

    def presenting(self, pem, key=None):
        return client_context(write(self.directory, pem), (key or self.key).path)

    def from_ca(self, name, *arguments, **options):
        return self.presenting(self.ca.issue(self.key, subject(name), *arguments, **options))

    def connect(self, context, node=None):
        connection = http.client.HTTPSConnection(
            "127.0.0.1", (node or self.node).http, context=context, timeout=TIMEOUT
        )
        self.addCleanup(connection.close)
        context.set_alpn_protocols(["http/1.1"])  # A gRPC client may have used the context.
        connection.connect()
        return connection

    def send(self, connection, path, method="GET", body=None, headers=None):
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()

    def who(self, context, **headers):
        return self.send(self.connect(context), "/who", headers=headers)[1]

    def etcd(self, context, token=None, node=None):
        return self.enterContext(
            contextlib.closing(EtcdClient((node or self.node).http, token, tls=context))
        )

    def test_certificate_grants_the_permissions_of_its_user_on_every_node(self):
        for context in self.issued("app", self.token), self.from_ca("app", [usage(CLIENT_AUTH)]):
            for node, version in zip(
                self.cluster.nodes, (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2)
            ):
                context.maximum_version = version
                connection, client = self.connect(context, node), self.etcd(context, node=node)
                self.assertEqual(self.send(connection, "/kv/app/a", "PUT", LARGE)[0], 200)
                self.assertEqual(self.send(connection, "/kv/b", "PUT", "x")[0], 403)
                self.assertEqual(self.send(connection, "/who"), (200, "app"))
                client.call("Put", key=b"app/b", value=LARGE)
                with self.assertRaisesRegex(GrpcError, "permission denied"):
                    client.call("Put", key=b"b")

    def test_command_requires_the_token_of_the_user(self):
        for token, flags, message in (
            (None, [], "must be signed with the token of app"),
            (self.other_token, [], "for app with the token of other"),
            (self.token, ["--days", "0"], "must be between 1 and"),
        ):
            result, directory = self.run_command("app", token, *flags)
            self.assertIn(message, result.stderr)
            self.assertNotEqual(result.returncode, 0)
            self.assertFalse(directory.exists())

    def test_days_limit_the_validity(self):
        path = self.run_command("app", self.token, "--days", "2")[1] / "client.pem"
        openssl("x509", "-in", path, "-checkend", str(DAY))
        with self.assertRaises(subprocess.CalledProcessError):
            openssl("x509", "-in", path, "-checkend", str(2 * DAY + 1))

    def test_intermediate_must_be_a_ca(self):
        middle = Key(self.directory, "middle")
        leaf = middle.issue(self.key, subject("app"))
        for extensions, expected in ([IS_CA], "app"), ([usage(CLIENT_AUTH)], "nobody"):
            self.assertEqual(
                self.who(self.presenting(leaf + self.ca.issue(middle, middle.name, extensions))),
                expected,
            )

    def key_of_type(self, algorithm, *options):
        flags = [word for option in options for word in ("-pkeyopt", option)]
        return Key(self.directory, pem=openssl("genpkey", "-algorithm", algorithm, *flags))

    def test_common_key_types_are_accepted(self):
        for key in (
            self.key_of_type("RSA"),
            self.key_of_type("ED25519"),
            self.key_of_type("EC", "group:P-384"),
            self.key_of_type("EC", "group:P-521"),
        ):
            self.assertEqual(
                self.who(self.presenting(self.ca.issue(key, subject("app")), key)), "app"
            )

    def test_costly_chain_fails_the_handshake(self):
        """Crafted curve parameters would take seconds to decode."""

        def is_answered(chain, port, version):
            context = self.presenting(chain)
            context.maximum_version = version
            with contextlib.suppress(ssl.SSLError, ConnectionError):
                with context.wrap_socket(
                    socket.create_connection(("127.0.0.1", port), TIMEOUT)
                ) as connection:
                    connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
                    return connection.recv(1) != b""
            return False

        leaf = self.ca.issue(self.key, subject("app"))
        explicit = self.key_of_type("EC", "group:P-256", "encoding:explicit")
        large_exponent = self.key_of_type("RSA", f"e:{2 ** 100 + 1}")
        costly = [
            leaf * 6,
            *(leaf + self.ca.issue(key, key.name) for key in (explicit, large_exponent)),
        ]
        for port, version in (
            (self.node.http, ssl.TLSVersion.TLSv1_2),
            (self.node.http, ssl.TLSVersion.TLSv1_3),
            (self.node.client, ssl.TLSVersion.TLSv1_3),
        ):
            self.assertEqual(
                [is_answered(chain, port, version) for chain in (leaf * 5, *costly)],
                [True, False, False, False],
            )

    def invalid_certificates(self):
        """Returns pairs of a TLS context and the reason for its rejection."""
        app, stranger = subject("app"), Key(self.directory, "ca")
        own, others = TokenKey(self.directory, self.token), TokenKey(
            self.directory, self.other_token
        )
        self.assertEqual(self.who(self.presenting(own.issue(self.key, app))), "app")
        forger, unnamed = copy.copy(others), copy.copy(own)
        forger.extensions, unnamed.extensions = own.extensions, []
        cases = [
            (stranger.issue(self.key, app), "signature failure"),
            (stranger.issue(self.key, app) + stranger.self_signed(), "signature failure"),
            (self.key.issue(self.key, app), "unable to get local issuer"),
            (self.ca.issue(self.key, app, [usage(SERVER_AUTH)]), "purpose"),
            (self.ca.issue(self.key, subject("APP")), "there is no user APP"),
            (others.issue(self.key, app), "not issued with a current token of the user app"),
            (forger.issue(self.key, app), "signature failure"),
            (unnamed.issue(self.key, app), "issuer public key"),
        ]
        for issuer in self.ca, own:
            cases += [
                (issuer.issue(self.key, app, valid=(-2 * DAY, -DAY)), "has expired"),
                (issuer.issue(self.key, app, valid=(DAY, 2 * DAY)), "not yet valid"),
                (issuer.issue(self.key, subject()), "exactly one common name"),
                (issuer.issue(self.key, subject("app", "other")), "exactly one common name"),
                *(
                    (issuer.issue(self.key, subject(name)), "not a valid user name")
                    for name in ("app\0.example", "", "a" * 65)
                ),
            ]
        server = ssl.get_server_certificate(("127.0.0.1", self.node.http))
        return [
            *((self.presenting(pem), reason) for pem, reason in cases),
            (
                client_context(write(self.directory, server), f"{self.node.data}/key.pem"),
                "local issuer",
            ),
        ]

    def test_invalid_certificates_are_rejected(self):
        for i, (context, reason) in enumerate(self.invalid_certificates()):
            with self.subTest(case=i, reason=reason):
                connection = self.connect(context)
                status, body = self.send(connection, "/status")
                self.assertEqual(status, 401)
                self.assertIn(reason, body)
                self.assertEqual(self.send(connection, "/who"), (200, "nobody"))
                client = self.etcd(context)
                with self.assertRaisesRegex(GrpcError, "user name is empty"):
                    client.call("Range", key=b"app/a")
                with self.assertRaisesRegex(GrpcError, "request is too large"):
                    client.call("Put", key=b"app/a", value=b"x" * 9000)
        wait_until(
            lambda: "invalid client certificate" in pathlib.Path(self.node.log).read_text(),
            TIMEOUT,
            "a warning",
        )

    def test_token_takes_precedence(self):
        for context in self.from_ca("app"), self.from_ca("app", valid=(-2 * DAY, -DAY)):
            self.assertEqual(self.who(context, **bearer(self.other_token)), "other")
            for header in "Bearer invalid", "Bearer", "garbage":
                self.assertEqual(self.who(context, Authorization=header), "nobody")
            with self.assertRaisesRegex(GrpcError, "permission denied"):
                self.etcd(context, self.other_token).call("Put", key=b"app/a")

    def test_cross_site_request_does_not_use_the_certificate(self):
        self.assertEqual(
            self.who(self.from_ca("app"), **{"Sec-Fetch-Site": "cross-site"}), "nobody"
        )

    def test_browser_cannot_use_the_certificate_under_a_rebound_name(self):
        context, browser = self.from_ca("app"), {"Sec-Fetch-Site": "same-origin"}
        self.assertEqual(
            [self.who(context, **browser), self.who(context, Host="proxy.example")], ["app", "app"]
        )
        self.assertIn("unrecognized Host", self.who(context, Host="rebound.example", **browser))

    def test_sessions_cannot_be_resumed(self):
        for version in ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3:
            context = self.from_ca("app")
            context.maximum_version = version
            first = self.connect(context)
            self.assertEqual(self.send(first, "/who"), (200, "app"))
            self.assertFalse(first.sock.session.has_ticket)
            with context.wrap_socket(
                socket.create_connection(("127.0.0.1", self.node.http), TIMEOUT),
                session=first.sock.session,
            ) as second:
                self.assertFalse(second.session_reused)

    def test_removal_ends_connections_and_streams(self):
        for make_context in lambda token: self.issued("gone", token), lambda token: self.from_ca(
            "gone"
        ):
            context = make_context(users(self.node, "add", "gone", "--read", "app/", "--observe"))
            connection, client, stream = (
                self.connect(context),
                self.etcd(context),
                self.connect(context),
            )
            self.assertEqual(self.send(connection, "/status")[0], 200)
            watch = client.open("Watch").send(create_request={"key": b"app/secret"})
            watch.receive()
            stream.request("GET", "/changes?prefix=app/secret")
            changes = stream.getresponse()
            self.assertEqual(changes.status, 200)
            users(self.node, "remove", "gone")
            self.assertEqual(self.send(connection, "/status")[0], 401)
            self.assertEqual(request(self.node, "PUT", "/kv/app/secret", "x", self.token)[0], 200)
            with self.assertRaisesRegex(GrpcError, "status 14"):
                watch.receive()
            with self.assertRaisesRegex(GrpcError, "user name is empty"):
                client.call("Range", key=b"app/secret")
            self.assertNotIn(b"app/secret", changes.read())

    def test_issued_certificate_is_revoked_with_its_token(self):
        first = self.issued("reused", users(self.node, "add", "reused", "--observe"))
        users(self.node, "remove", "reused")
        second = self.issued("reused", users(self.node, "add", "reused", "--observe"))
        self.assertEqual([self.who(first), self.who(second)], ["nobody", "reused"])
        users(self.node, "rotate", "reused")
        self.assertEqual(self.who(second), "reused")
        users(self.node, "rotate", "reused", "--grace", "0")
        self.assertEqual(self.who(second), "nobody")

    def test_connection_is_closed_when_its_certificate_expires(self):
        for seconds in 2, 8, 32:  # A certificate may expire before a slow host has used it.
            connection = self.connect(self.from_ca("app", valid=(-DAY, seconds)))
            connection.sock.settimeout(seconds + TIMEOUT)
            with contextlib.suppress(OSError):
                connection.request("GET", "/changes?prefix=app/idle")
                if (response := connection.getresponse()).status == 200:
                    break
        self.assertEqual(response.status, 200)
        with self.assertRaises((http.client.IncompleteRead, ssl.SSLError, ConnectionError)):
            response.read()

    def test_use_of_an_expiring_credential_is_a_warning(self):
        def warnings_after(context):
            self.assertEqual(self.who(context), "late")
            return [
                p["subject"]
                for p in self.node.status()["problems"]
                if p["subject"].startswith("late/")
            ]

        old = self.issued("late", users(self.node, "add", "late", "--observe"))
        self.assertEqual(warnings_after(self.from_ca("late", valid=(-DAY, DAY))), [])
        self.assertEqual(warnings_after(self.from_ca("late", valid=(-900 * DAY, 15 * DAY))), [])
        users(self.node, "rotate", "late", "--grace", "1h")
        self.assertEqual(
            warnings_after(self.from_ca("late", valid=(-90 * DAY, DAY))), ["late/certificate"]
        )
        self.assertEqual(warnings_after(old), ["late/certificate", "late/token"])

    def test_ca_file_is_reloaded(self):
        new_ca = Key(self.directory, "new ca")
        context = self.presenting(new_ca.issue(self.key, subject("app")))
        self.assertEqual(self.who(context), "nobody")
        os.replace(
            write(self.directory, pathlib.Path(self.ca_file).read_text() + new_ca.self_signed()),
            self.ca_file,
        )
        wait_until(lambda: self.who(context) == "app", TIMEOUT, "the new CA")


class WithoutLeader(unittest.TestCase):
    def test_client_is_told_to_retry(self):
        """A node that has not caught up cannot know that a user does not exist."""
        directory = self.enterContext(tempfile.TemporaryDirectory(prefix="moonkeeper-"))
        cluster = Cluster(
            BINARY, n=2, directory=directory, extra=SETTINGS, apps='{ script = "bundled:etcd" }'
        )
        node, key = cluster.nodes[0], Key(directory)
        node.start()
        self.addCleanup(node.kill, guardian=True)  # A graceful shutdown would wait for a leader.
        context = client_context(
            write(directory, TokenKey(directory, "new").issue(key, subject("app"))), key.path
        )
        wait_until(node.status, TIMEOUT, "the node to start")
        with contextlib.closing(
            http.client.HTTPSConnection("127.0.0.1", node.http, context=context)
        ) as connection:
            connection.request("POST", "/v3/kv/range", "{}")
            response = connection.getresponse()
            self.assertEqual(response.status, 503)
            self.assertIn(b"cannot verify the certificate yet", response.read())
            connection.request("POST", "/v3/kv/put", " " * 9000)
            self.assertEqual(connection.getresponse().status, 503)
        # A gRPC client gets no handshake, and therefore tries another node.
        with self.assertRaises((ConnectionError, ssl.SSLEOFError)):
            with contextlib.closing(EtcdClient(node.http, tls=context)) as client:
                client.channel.read_frame()


if __name__ == "__main__":
    main()
