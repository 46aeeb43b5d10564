#!/usr/bin/env python3
"""Runs the recipe "Run a container". The nodes share one engine, so a container that is left behind
keeps its name, and the next one cannot start."""
import json
import pathlib
import re

from podman import SOURCE, EngineTest, eventually, sh
from cluster import Cluster
from command import BINARY, main


def wait_for_container(previous_fence="none"):
    """Returns the fencing token of the next container."""
    script = "podman exec poller printenv MOONKEEPER_FENCE"
    return eventually(script, rf"^(?!{previous_fence}$)\d+")[0]


class Recipe(EngineTest):
    def check_recipe(self, *client):
        page = (SOURCE / "lua/guide/recipes.md").read_text()
        settings = re.search(r"(?s)-- container\.lua\n(.*?)```", page)[1]
        settings = settings.replace('"docker"', ", ".join(map(json.dumps, client)))
        settings = settings.replace('"--force"', '"--force", "--time", "0"')
        pathlib.Path("container.lua").write_text(settings)
        with Cluster(BINARY) as cluster:
            cluster.wait_settled()
            first, second, _ = cluster.nodes
            cli = f"MOONKEEPER_ENDPOINTS={first.address()} {BINARY}"
            sh(f"{cli} apps deploy worker bundled:worker --config container.lua --trial 0")
            eventually(f"{cli} apps logs worker", r"polling(?!;)")
            eventually(f"{cli} singletons move worker/poller {first.name}")
            fence = wait_for_container()
            eventually(f"{cli} singletons move worker/poller {second.name}")
            fence = wait_for_container(fence)
            second.kill()
            wait_for_container(fence)
            for node in cluster.nodes:
                self.assertNotIn("already in use", pathlib.Path(node.log).read_text())

    def test_container_moves_without_a_daemon(self):
        self.check_recipe("podman")

    def test_container_of_a_daemon_moves(self):
        self.check_recipe("podman", "--url", "unix:///run/docker.sock")


if __name__ == "__main__":
    main()
