#!/usr/bin/env python3
"""Follows the instructions for the Compose file in conf/packaging/container/README.md."""
import json
import os
import shutil
import urllib.error
import urllib.request

from podman import SOURCE, TIMEOUT, EngineTest, eventually, example, poll, run, sh
from command import main

STATUS = "/dashboard/api?method=status&params=[]"


def on(node, arguments):
    return f"docker compose exec -T {node} moonkeeper {arguments}"


def ask_dashboard(path, secret, method="GET"):
    headers = {"Authorization": f"Bearer {secret}"}
    request = urllib.request.Request(f"http://127.0.0.1:7120{path}", None, headers, method=method)
    try:
        return json.load(urllib.request.urlopen(request, timeout=TIMEOUT))
    except urllib.error.HTTPError as error:
        return {"http_status": error.code}


class Compose(EngineTest):
    def setUp(self):
        super().setUp()
        shutil.copytree(SOURCE / "conf/packaging/container", "conf/packaging/container")
        shutil.move("hooks.lua", "conf/packaging/container")
        sh(example("cd conf/packaging/container"))
        os.chdir("conf/packaging/container")
        eventually(on("n1", "status"))

    def log_in(self):
        code = eventually(example("logs dashboard"), r"7120/#login\?code=(\S+)")[1]
        self.session = ask_dashboard("/dashboard/session", code, "POST")["secret"]

    def wait_for_leader(self, candidates):
        def find():
            leader = ask_dashboard(STATUS, self.session).get("leader")
            return leader in candidates and leader

        return poll(find, "a leader in the dashboard", TIMEOUT)

    def test_hooks_and_dashboard_follow_a_failover(self):
        sh(example("compose exec -T n1 sh"))
        self.log_in()
        self.assertEqual(ask_dashboard(STATUS, "mk_guess"), {"http_status": 403})
        self.assertEqual(sh("podman ps --format '{{.Ports}}'"), "127.0.0.1:7120->7120/tcp")
        sh(example("kill n1"))
        leader = self.wait_for_leader({"n2", "n3"})
        term = ask_dashboard(STATUS, self.session)["term"]
        eventually(example("logs n2"), rf"new leader(?=.*\bid={leader})(?=.*\bterm={term}\b)")
        sh("docker compose restart dashboard")
        eventually(example("logs dashboard"), r"(?s)#login.*#login")
        sh("docker compose start n1")
        eventually(on("n1", "status"))

    def test_health_check_fails_only_without_a_quorum(self):
        check = "podman healthcheck run $(docker compose ps -q n3)"
        sh("docker compose kill n1")
        poll(lambda: run(on("n3", "status")).returncode == 9, "the loss of redundancy", TIMEOUT)
        sh(check)
        sh("docker compose kill n2")
        poll(lambda: run(check).returncode == 1, "a failed health check", TIMEOUT)

    def test_lost_volume_does_not_create_a_second_cluster(self):
        def read_secret():
            return sh("docker compose exec -T n2 grep secret /etc/moonkeeper/node.lua")

        def lose(volume):
            sh(f"docker compose down; docker volume rm moonkeeper_{volume}; docker compose up -d")
            eventually(on("n2", "kv get color"), "blue")

        sh(on("n1", "kv set color blue"))
        first = read_secret()
        lose("config")  # This renews the deadline, which is the worst case for the next loss.
        second = read_secret()
        self.assertNotEqual(second, first)
        lose("n1")
        self.assertEqual(read_secret(), second)
        self.log_in()
        self.wait_for_leader({"n2", "n3"})
        self.assertNotEqual(run(on("n1", "kv set color red")).returncode, 0)
        sh(example("members replace n1"))
        eventually(on("n1", "kv get color"), "blue")
        eventually(on("n1", "status"))


if __name__ == "__main__":
    main()
