#!/usr/bin/env python3
"""Tests the files of tls.certificate, tls.key and tls.client_ca as people save and renew them."""
import contextlib
import os
import pathlib
import shutil
import socket
import ssl
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from certificates import Key, client_context, openssl, subject, write  # noqa: E402
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from secured import TIMEOUT, TLS, https, settings, users  # noqa: E402

BYTE_ORDER_MARK = "\ufeff"


def fetch_certificate(node):
    with TLS.wrap_socket(socket.create_connection(("127.0.0.1", node.http))) as stream:
        return ssl.DER_cert_to_PEM_cert(stream.getpeercert(binary_form=True))


def find_cause(node):
    problems = node.status()["problems"]
    return "".join(p["cause"] for p in problems if p["code"] == "tls_files_invalid")


def indent(text):
    return "".join("  " + line for line in text.splitlines(keepends=True))


class TlsFiles(unittest.TestCase):
    def setUp(self):
        self.directory = self.enterContext(tempfile.TemporaryDirectory(prefix="moonkeeper-"))
        key = Key(self.directory)
        self.certificate, self.key = key.self_signed(), pathlib.Path(key.path).read_text()
        self.encrypted_key = openssl("pkey", "-in", key.path, "-aes256", "-passout", "pass:sesame")
        self.good = {
            "certificate": self.certificate,
            "key": self.key,
            "client_ca": self.certificate,
        }
        self.install(**self.good)
        files = ", ".join(f'{name} = "{self.directory}/{name}.pem"' for name in self.good)
        self.cluster = Cluster(BINARY, n=1, directory=self.directory, extra=settings(files))
        self.node = self.cluster.nodes[0]

    def install(self, **contents):
        for name, content in contents.items():
            os.replace(write(self.directory, content), f"{self.directory}/{name}.pem")

    def check(self):
        return moonkeeper("start", "--check", "-c", self.node.config)

    def test_check_names_the_file_and_the_cause(self):
        other_key = pathlib.Path(Key(self.directory).path).read_text()
        for name, content, cause in (
            ("certificate", self.certificate.encode("utf-16"), "UTF-16"),
            ("certificate", ssl.PEM_cert_to_DER_cert(self.certificate), "DER"),
            ("certificate", self.key, "it is a private key"),
            ("certificate", self.certificate + self.certificate[:200], "incomplete"),
            ("key", self.certificate, "it is a certificate"),
            ("key", self.encrypted_key, "passphrase"),
            ("key", self.key[:100], "incomplete"),
            ("key", other_key, "does not belong to the first certificate"),
            ("client_ca", "", "empty"),
            ("client_ca", self.certificate.encode() + self.certificate.encode("utf-16"), "UTF-16"),
            (
                "client_ca",
                self.certificate + self.certificate.replace("--", "—"),
                "only 1 of its 2",
            ),
            ("client_ca", self.certificate + "ca: " + self.certificate, "only 1 of its 2"),
        ):
            with self.subTest(name=name, cause=cause):
                self.install(**{**self.good, name: content})
                done = self.check()
                self.assertNotEqual(done.returncode, 0)
                self.assertRegex(done.stderr, f"{name}.pem: .*{cause}")

    def test_check_ignores_files_that_the_node_does_not_use(self):
        self.install(certificate="")
        config = pathlib.Path(self.node.config)
        config.write_text(config.read_text().replace("loopback = true,", ""))
        self.assertEqual(self.check().stderr, "")

    @unittest.skipUnless(os.geteuid() == 0, "requires root")
    def test_check_reads_the_files_as_the_owner_of_the_data_directory(self):
        os.chmod(self.directory, 0o755)
        os.makedirs(self.node.data, exist_ok=True)
        shutil.chown(self.node.data, "nobody")
        self.assertIn(".pem: Permission denied", self.check().stderr)

    def test_check_accepts_files_from_windows_and_yaml(self):
        for spoil in indent, lambda text: BYTE_ORDER_MARK + text.replace("\n", "\r\n"):
            self.install(**{name: spoil(text) for name, text in self.good.items()})
            self.assertEqual(self.check().stderr, "")

    def test_old_pair_is_used_until_the_new_one_is_complete(self):
        rsa_key = write(self.directory, openssl("genpkey", "-algorithm", "RSA"))
        rsa_certificate = openssl("req", "-x509", "-key", rsa_key, "-subj", "/CN=rsa").decode()
        self.enterContext(self.cluster)
        for files, cause in (
            ({"certificate": rsa_certificate}, "does not belong"),
            ({"key": self.encrypted_key}, "passphrase"),
        ):
            self.install(**files)
            wait_until(lambda: cause in find_cause(self.node), TIMEOUT, cause)
            self.assertEqual(fetch_certificate(self.node), self.certificate)
        self.install(key=pathlib.Path(rsa_key).read_text())
        wait_until(lambda: not find_cause(self.node), TIMEOUT, "the end of the problem")
        self.assertEqual(fetch_certificate(self.node), rsa_certificate)

    def test_each_authority_is_trusted_unless_it_is_commented_out(self):
        indented, marked, disabled = (Key(self.directory, f"ca {i}") for i in range(3))
        comment = "".join(f"# {line}\n" for line in disabled.self_signed().splitlines())
        bundle = indent(indented.self_signed()), BYTE_ORDER_MARK + marked.self_signed(), comment
        self.install(client_ca="\n".join([self.certificate, *bundle]))
        self.enterContext(self.cluster)
        users(self.node, "add", "ann", "--observe")
        key = Key(self.directory)
        for authority, status in (indented, 200), (marked, 200), (disabled, 401):
            certificate = write(self.directory, authority.issue(key, subject("ann")))
            context = client_context(certificate, key.path)
            with contextlib.closing(https(self.node, context)) as connection:
                connection.request("GET", "/status")
                self.assertEqual(connection.getresponse().status, status)


class GeneratedCertificates(unittest.TestCase):
    def test_serial_number_is_not_repeated_after_a_restart(self):
        with Cluster(BINARY, n=1, extra=settings()) as cluster:
            node = cluster.nodes[0]

            def fetch_serial():
                path = write(cluster.directory, fetch_certificate(node))
                return openssl("x509", "-in", path, "-noout", "-serial")

            first = fetch_serial()
            node.stop()
            node.start()
            cluster.wait_leader()
            self.assertNotEqual(fetch_serial(), first)


if __name__ == "__main__":
    main()
