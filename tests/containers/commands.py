#!/usr/bin/env python3
"""Runs `dev`, `init` and `join` from the image, as conf/packaging/container/README.md describes."""
import pathlib
import re

from podman import EngineTest, eventually, example, run, sh
from command import BINARY, main


class Commands(EngineTest):
    def test_dev_is_usable_through_published_ports(self):
        sh(example("dev --publish").replace("--rm", "--detach"))
        export = eventually("docker logs dev", r"export MOONKEEPER_TOKEN=\S+")[0]
        eventually("docker logs dev", "new leader")
        self.assertIn("token", run(f"{BINARY} kv set color red").stdout)
        sh(f"{export}; {BINARY} kv set color blue")
        eventually(f"{export}; {BINARY} status")
        eventually(f"{export}; {example('exec -e MOONKEEPER_TOKEN')}")
        get = "curl -so /dev/null -w '%{http_code}' http://127.0.0.1:7119/"
        self.assertEqual(sh(get), "401")
        self.assertEqual(sh(f"{export}; {get} -u :$MOONKEEPER_TOKEN"), "200")
        self.assertEqual(sh("docker stop dev >/dev/null; docker wait dev"), "0")

    def test_published_dev_keeps_its_peers_on_loopback_and_renews_its_token(self):
        def wait_for_token(number):
            token = eventually("docker logs dev", rf"(?s)\A(?:.*?TOKEN=(\S+)){{{number}}}")[1]
            write = f"docker exec -e MOONKEEPER_TOKEN={token} dev moonkeeper kv set color blue"
            eventually(write)
            return write

        def enter(line):
            pathlib.Path("input").write_text(line + "\n")

        pathlib.Path("node.lua").write_text('return { peer = "0.0.0.0:7118", tokens = false }')
        dev = "moonkeeper dev --publish -c /src/node.lua --data-dir /var/lib/moonkeeper"
        sh(
            "mkfifo -m 666 input; docker run -d --name dev --network host -v $PWD:/src "
            f"--entrypoint sh moonkeeper -c 'exec {dev} <>/src/input'"
        )
        first_write = wait_for_token(1)
        peers = re.findall(r"(\S+):71[123]8\b", sh("ss --listening --tcp --numeric"))
        self.assertEqual(peers, ["127.0.0.1"] * 3)
        self.assertIn("token", run(f"{BINARY} kv set color red").stdout)
        enter("kill")
        eventually("docker logs dev", "sending SIGKILL")
        sh("docker restart dev")
        wait_for_token(2)
        self.assertIn("token", run(first_write).stdout)
        enter("reset")
        wait_for_token(3)

    def test_init_says_where_to_keep_the_configuration(self):
        for options in "", "--read-only":
            done = run(f"docker run --rm {options} moonkeeper init --address 10.0.0.1")
            self.assertNotEqual(done.returncode, 0)
            self.assertIn("add -c /var/lib/moonkeeper/node.lua", done.stdout)

    def test_init_and_join_form_a_cluster(self):
        sh("ip address add 10.0.0.1/32 dev lo; ip address add 10.0.0.2/32 dev lo")
        first = example("init --address")
        token = re.search(r"mk_\S+", sh(first))[0]
        eventually("docker exec node moonkeeper kv set color blue")
        second = first.replace("10.0.0.1", "10.0.0.2").replace(" init ", f" join '{token}' ")
        sh(second.replace("-v data", "-v data2").replace("--name node", "--name node2"))
        eventually("docker exec node2 moonkeeper kv get color", "blue")


if __name__ == "__main__":
    main()
