"""Nodes whose daemon moves between them, and their arbiter."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from rdzv.net.arbiters import parse_place
from rdzv.net.resolver import Resolver

BIN = Path(sys.executable).parent
HERE = "--local-addr=127.0.0.1"
FAST = {"trust_folder": "1", "leader_ttl": "2"}


class Site:
    """An arbiter, and the nodes of one job that meet there."""

    def __init__(self, jobs, endpoint, cluster=None):
        self.jobs, self.endpoint, self.cluster = jobs, endpoint, cluster
        self.nodes = {}

    def launch(self, names, nnodes, **more):
        conf = {**FAST, **more.pop("conf", {})}
        more["options"] = [HERE, *more.get("options", ())]
        for name in names:
            self.nodes[name] = self.jobs.launch(name, nnodes, endpoint=self.endpoint, conf=conf, **more)

    def ctl(self, *arguments):
        command = [BIN / "rdzvctl", f"--endpoint={self.endpoint}", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def host(self):
        return self.nodes[json.loads(self.ctl("daemon", "-o", "json"))[0]["hosted_by"]]

    def hint(self):
        return Resolver(parse_place(self.endpoint), "job").hint()

    def remains(self):
        """Return the keys or the state files that are left of the job."""
        if self.cluster is None:
            return os.listdir(self.jobs.directory / "meet/job/data")
        return self.cluster.members[0].ask("kv/range", key="AA==", range_end="AA==").get("kvs", [])
