#!/usr/bin/env python3
"""Peer authentication: a hostile peer against every node state, and nodes with outdated membership."""
import contextlib
import os
import re
import socket
import ssl
import struct
import subprocess
import sys
import unittest
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError, pack, unpack_first  # noqa: E402

TLS = "tls = { loopback = true }, tokens = true,"
SECRET = 'secret = "0123456789abcdef",'
PREAMBLE = ["moonkeeper", 4]
NO_IDENTITY = [0, "", 0, "", 0, bytes(32), 0, 0]
FORGED_TERM = 1000
TIMEOUT = 20


def identity(node):
    return Path(node.data, "identity").read_text()


def ids(node):
    """Returns the cluster ID and the member ID."""
    return [int(x, 16) for x in re.findall(r"^(?:cluster|node) (\w+)", identity(node), re.M)]


def frame(message):
    data = message if isinstance(message, bytes) else pack(message)
    return struct.pack(">I", len(data)) + data


def exchange(connection, messages):
    """Sends the messages and returns all frames received until the node closes the connection."""
    data, frames = b"", []
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        connection.sendall(b"".join(map(frame, messages)))
    with connection, contextlib.suppress(ConnectionError, ssl.SSLError):
        while chunk := connection.recv(65536):
            data += chunk
    while data:
        end = 4 + struct.unpack(">I", data[:4])[0]
        frames.append(unpack_first(data[4:end])[0] if end > 4 else [])
        data = data[end:]
    return frames


class Attacker:
    """Knows every ID, but has no member key, token or secret."""

    def __init__(self, directory, key=None):
        self.files = os.path.join(directory, "attacker.pem"), key or os.path.join(
            directory, "attacker.key"
        )
        source = (
            ["-key"]
            if key
            else ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout"]
        )
        subprocess.run(
            [
                "openssl",
                "req",
                "-x509",
                "-new",
                "-subj",
                "/CN=x",
                "-out",
                self.files[0],
                *source,
                self.files[1],
            ],
            check=True,
            capture_output=True,
        )
        self.contexts = {
            False: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
            True: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        }
        for context in self.contexts.values():
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.load_cert_chain(*self.files)

    def wrap(self, connection, server):
        connection.settimeout(TIMEOUT)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.contexts[server].wrap_socket(connection, server_side=server)

    def dial(self, node, messages, tls=True):
        connection = socket.create_connection(("127.0.0.1", node.peer), TIMEOUT)
        return exchange(self.wrap(connection, False) if tls else connection, messages)

    def accept(self, listener):
        while True:
            with contextlib.suppress(ConnectionError, ssl.SSLError):  # Exit notices do not use TLS.
                return self.wrap(listener.accept()[0], True)


def forgeries(victim, sender):
    """Returns one message of every type, by name, claiming to come from the member ID `sender`."""
    cluster, target = ids(victim)
    cluster = cluster or 7
    claim = [cluster, "test", sender, "n2", 0, bytes(32), FORGED_TERM, 1000]
    raft = [sender, target, FORGED_TERM, 0]
    members = [3, [[sender, "intruder", "127.0.0.1:1", 0, 2, b"", b""]], [], []]
    roster = [FORGED_TERM, 1000, members]
    notifications = (
        "about acknowledged append refused disk_full disk_room online state_differs message".split()
    )
    return {
        "hello": PREAMBLE + claim,
        "join data": [cluster, members, roster],
        "write": [0, 1, "propose", ["kv", "set", {"key": "k", "value": "forged"}]],
        "read": [0, 2, "snapshot_read", []],
        "response": [1, 1, None, None],
        "append entries": [16, *raft, 0, 0, 0, 0, 1, 1, []],
        "append reply": [17, *raft, False, 1, 0, 0, 1, 1],
        "vote": [18, *raft, 1000, FORGED_TERM, False, True, sender, 0, b"", b""],
        "vote reply": [19, *raft, True, False],
        "timeout now": [20, *raft, 0, 0],
        "snapshot": [21, *raft, 1000, FORGED_TERM, 0, True, 0, 1, 1, b"x"],
        "snapshot reply": [22, *raft, 1000, FORGED_TERM, 0, True, 1, 1],
        "roster": [2, "members", roster],
        **{name: [2, name, []] for name in notifications},
        **{
            verdict: PREAMBLE + [verdict, "forged"] + claim
            for verdict in ("ok", "not_found", "no_cluster")
        },
        "proof": PREAMBLE + ["proof", bytes(32)],
        "exit notice": b"MK-DEAD1" + struct.pack("<Q", sender) + bytes(16),
        "ping": b"",
    }


class PeerAuthentication(unittest.TestCase):
    def create(self, count, first):
        self.cluster = Cluster(
            BINARY, n=count, first=first, extra=TLS + SECRET, election_ms=SHORT_ELECTION_MS
        )
        self.attacker = Attacker(self.cluster.directory)
        return self.cluster.nodes

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def start(self, *nodes):
        for node in nodes:
            node.start()
        for node in nodes:
            wait_until(node.status, TIMEOUT, f"{node.name} to start")

    def cli(self, node, *arguments):
        done = moonkeeper(*arguments, env={"MOONKEEPER_DATA_DIR": node.data})
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.strip()

    def invite(self, member):
        self.cluster.wait_leader(TIMEOUT, among=[member])
        return self.cli(member, "invite").split()[2]

    def join(self, node, member, reachable=True):
        """Joins by token. An unreachable node does not listen at the address that it advertises."""
        self.cli(
            node,
            "join",
            self.invite(member),
            "--name",
            node.name,
            "--address",
            "127.0.0.1",
            "-c",
            node.config + ".unused",
            "--data-dir",
            node.data,
        )
        self.configure(node, "127.0.0.1" if reachable else "127.0.0.2")
        self.start(node)

    def configure(self, node, listen):
        Path(node.config).write_text(
            f'return {{ host = "127.0.0.1", peer = "{listen}:{node.peer}", client = "127.0.0.1:{node.client}",'
            f' http = "127.0.0.1:{node.http}", data_dir = "{node.data}", {TLS} }}'
        )

    def hand_over(self, old, new):
        """Replaces the only voter."""
        self.join(new, old)
        self.cli(old, "members", "promote", new.name)
        self.cli(old, "transfer", new.name)
        self.cli(new, "members", "remove", old.name)
        self.assertEqual(old.process.wait(TIMEOUT), 1)
        self.cli(new, "kv", "set", "k", "original")

    def assert_has_data(self, node):
        wait_until(
            lambda: (node.status() or {}).get("leader"), TIMEOUT, f"{node.name} to find the leader"
        )
        self.assertEqual(self.cli(node, "kv", "get", "k"), "original")

    @contextlib.contextmanager
    def unchanged(self, node):
        def state():
            status = node.status(TIMEOUT)
            members = [(m["id"], m["peer"], m["key"]) for m in status["members"]]
            return (
                node.node_pid(),
                identity(node),
                status["term"],
                status.get("wait_reason"),
                members,
            )

        before = state()
        yield
        self.assertEqual(state(), before)
        self.assertNotIn("forged", Path(node.log).read_text())

    def attack_by_dialing(self, victim, sender):
        """Sends each message type first, followed by all others, with and without TLS."""
        with self.unchanged(victim):
            for claimed in sender, 99:
                messages = list(forgeries(victim, claimed).values())
                for first in messages:
                    for tls in True, False:
                        for reply in self.attacker.dial(victim, [first] + messages, tls):
                            self.assertEqual(reply[2], "denied" if tls else "invalid")
                            self.assertEqual(reply[4:], NO_IDENTITY)
                            self.assertNotRegex(reply[3], r"\d|test")
            with contextlib.closing(
                Client(f"127.0.0.1:{victim.client}", TIMEOUT, tls=True)
            ) as client:
                with self.assertRaisesRegex(RpcError, "denied|busy"):
                    client.call("members_join", "guess", ids(victim)[1], "127.0.0.1:1")

    def attack_by_listening(self, victim, absent, sender, expects_new_node=False):
        """Answers at the address of `absent`. Only an expected new node may receive a proof."""
        messages = forgeries(victim, sender)
        with self.unchanged(victim), socket.create_server(("127.0.0.1", absent.peer)) as listener:
            listener.settimeout(TIMEOUT)
            for first in ("no_cluster", "proof") if expects_new_node else ("not_found", "ok"):
                connection = self.attacker.accept(listener)
                if expects_new_node:  # Reflect the node's own proof.
                    messages["proof"] = unpack_first(connection.recv(4096)[4:])[0]
                    self.assertEqual(messages["proof"][:-1], PREAMBLE + ["proof"])
                self.assertEqual(exchange(connection, [messages[first], *messages.values()]), [])

    def test_bootstrapping_nodes_and_members_reject_an_attacker(self):
        n1, n2, n3 = self.create(3, first=3)
        self.start(n1, n2)
        wait_until(
            lambda: "n2 (" not in n1.status(TIMEOUT)["wait_reason"], TIMEOUT, "n1 to contact n2"
        )
        wait_until(
            lambda: "n1 (" not in n2.status(TIMEOUT)["wait_reason"], TIMEOUT, "n2 to contact n1"
        )
        self.attack_by_dialing(n1, ids(n2)[1])
        self.attack_by_dialing(n2, ids(n1)[1])
        self.attack_by_listening(n1, n3, 99, expects_new_node=True)
        self.start(n3)
        self.cluster.wait_settled()
        self.cli(n1, "kv", "set", "k", "original")
        n3.stop()
        n2.stop()  # Without a quorum, no election can change the term of n1.
        self.attack_by_dialing(n1, ids(n2)[1])
        self.attack_by_listening(n1, n2, ids(n2)[1])
        self.start(n2)
        self.assert_has_data(n1)

    def test_a_restored_leader_rejects_an_attacker(self):
        n1, n2 = self.create(2, first=1)
        backup = os.path.join(self.cluster.directory, "backup")
        self.start(n1)
        self.cli(n1, "kv", "set", "k", "original")
        self.cli(n1, "backup", backup)
        n1.stop()
        old_id = ids(n1)[1]
        os.rename(n1.data, n1.data + ".lost")
        self.cli(n1, "restore", backup, "-c", n1.config)
        self.start(n1)
        self.assert_has_data(n1)
        self.attack_by_dialing(n1, old_id)
        self.cli(n1, "members", "add", "n2", f"127.0.0.1:{n2.peer}")
        self.attack_by_listening(n1, n2, 99, expects_new_node=True)
        self.start(n2)
        self.assert_has_data(n2)

    def test_a_joiner_trusts_only_current_members_before_its_first_append(self):
        n1, n2, n3 = self.create(3, first=1)
        self.start(n1)
        self.hand_over(n1, n2)
        self.join(n3, n2, reachable=False)
        n2.stop()
        n3.stop()
        self.configure(n3, "127.0.0.1")
        self.start(n3)
        self.assertEqual(n3.status(TIMEOUT)["last_index"], 0)
        self.attack_by_dialing(n3, ids(n2)[1])
        self.attack_by_listening(n3, n2, ids(n2)[1])
        removed = Attacker(self.cluster.directory, key=os.path.join(n1.data, "key.pem"))
        hello = forgeries(n3, ids(n1)[1])["hello"]
        self.assertEqual([reply[2] for reply in removed.dial(n3, [hello])], ["not_found"])
        with contextlib.closing(
            Client(f"127.0.0.1:{n3.client}", TIMEOUT, tls=removed.files)
        ) as client:
            self.assertRaisesRegex(RpcError, "denied", client.call, "members")
        self.start(n2)
        self.assert_has_data(n3)

    def test_an_invitation_refreshes_outdated_membership(self):
        n1, n2, n3 = self.create(3, first=1)
        self.start(n1)
        self.join(n3, n1)
        n3.stop()
        self.hand_over(n1, n2)
        self.start(n3)
        wait_until(lambda: "join --refresh" in Path(n3.log).read_text(), TIMEOUT, "n3 to reject n2")
        refresh = "join", "--refresh", self.invite(n2), "-c"
        self.assertIn("removed member", moonkeeper(*refresh, n1.config).stderr)
        self.assertIn("Stop the node", moonkeeper(*refresh, n3.config).stderr)
        n3.stop()
        self.cli(n3, *refresh, n3.config)
        self.start(n3)
        self.assert_has_data(n3)

    def test_the_bootstrap_secret_cannot_claim_a_token_invitation(self):
        n1, n2, n3 = self.create(3, first=1)
        self.start(n1)
        self.invite(n1)
        invitation = re.search(r"invited-\w+", self.cli(n1, "members"))[0]
        # The node at the address of the expected n2 knows the secret and uses the invitation's name.
        config = Path(n2.config)
        config.write_text(config.read_text().replace('"n2"', f'"{invitation}"'))
        self.start(n2, n3)
        before = n2.status(TIMEOUT)["wait_reason"]
        self.cli(n1, "members", "add", "n2", f"127.0.0.1:{n2.peer}")
        wait_until(
            lambda: n2.status(TIMEOUT)["wait_reason"] != before,
            TIMEOUT,
            "n1 to contact the impostor",
        )
        self.cli(n1, "members", "add", "n3", f"127.0.0.1:{n3.peer}")
        wait_until(lambda: n3.status(TIMEOUT)["leader"], TIMEOUT, "n3 to be admitted")
        self.assertEqual(
            [m["id"] for m in n1.status(TIMEOUT)["members"] if m.get("key")], ["n1", "n3"]
        )

    def test_a_refresh_reports_a_missing_key(self):
        n1, n2 = self.create(2, first=1)
        self.start(n1)
        self.join(n2, n1)
        invitation = self.invite(n1)
        n2.stop()
        for path in Path(n2.data).glob("key.pem*"):
            path.unlink()
        result = moonkeeper("join", "--refresh", invitation, "-c", n2.config)
        self.assertRegex(result.stderr, "key.pem is missing.*members replace")

    def test_a_replacement_token_does_not_trust_the_replaced_member(self):
        n1, n2 = self.create(2, first=1)
        self.start(n1)
        self.join(n2, n1)
        keys = {m["id"]: m["key"] for m in n1.status(TIMEOUT)["members"]}
        n2.stop()
        wait_until(
            lambda: not n1.status(TIMEOUT)["peers"][0]["online"], TIMEOUT, "the link to close"
        )
        self.assertEqual(self.cli(n1, "members", "replace", "n2").split("#")[1], keys["n1"])

    def test_a_member_with_an_unsupported_protocol_is_rejected_and_reported(self):
        n1, n2 = self.create(2, first=1)
        self.start(n1)
        self.join(n2, n1)
        n2.stop()
        old, preamble = Attacker(self.cluster.directory, os.path.join(n2.data, "key.pem")), [
            "moonkeeper",
            3,
        ]
        (reply,) = old.dial(n1, [preamble + NO_IDENTITY])
        self.assertEqual(reply[:3], ["moonkeeper", 4, "version"])
        self.assertIn("peer protocol 3", reply[3])

        with socket.create_server(("127.0.0.1", n2.peer)) as listener:
            listener.settimeout(TIMEOUT)

            def reported_cause():
                exchange(old.accept(listener), [preamble + ["version", "mismatch"] + NO_IDENTITY])
                return [
                    x["cause"]
                    for x in n1.status(TIMEOUT)["problems"]
                    if x["code"] == "peer_outdated"
                ]

            self.assertRegex(
                wait_until(reported_cause, TIMEOUT, "the problem")[0], "^n2 .*peer protocol 3"
            )


if __name__ == "__main__":
    main()
