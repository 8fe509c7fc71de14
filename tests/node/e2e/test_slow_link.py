"""The self-test names the node whose link is slow. Its workers have only torch, as under an isolated tool."""

import re
import subprocess

import pytest

from tests.chaos import sandbox
from tests.support.e2e import users_python
from tests.support.e2e.harness import ALL_AT_FIRST
from tests.support.e2e.named_hosts import named_hosts
from tests.support.e2e.self_test import results


@pytest.mark.system(sandbox.missing())
def test_the_node_with_a_slow_link_is_named(jobs, tmp_path):
    with named_hosts(tmp_path, ("n0", "n1", "n2")) as hosts:
        shape = "tc qdisc add dev eth0 root tbf rate 16mbit burst 32kb latency 400ms"
        subprocess.run([*hosts[2].inside, *shape.split()], check=True)
        env = {"PYTHON_EXEC": users_python.create(tmp_path / "user")}
        job = {"endpoint": "n0", "conf": ALL_AT_FIRST, "options": ["--self-test"], "worker": (), "env": env}
        nodes = [jobs.launch(host.name, "3", before=host.inside, **job) for host in hosts]
        for node in nodes:
            assert node.ends() == 0
            found = results(node)
            assert re.fullmatch(r"WARNING n2 reaches \d\.\d MB/s, and nodes like it [\d.]+ .B/s", found["node-pairs"])
            assert found["shards"].startswith("skipped these steps need rendezvousd in the workers' Python")
