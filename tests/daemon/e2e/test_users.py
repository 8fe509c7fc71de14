"""Whole jobs beside other users and other hosts, without a token of the user."""

import os
import socket
import subprocess
import sys

import pytest

from rdzv.net import job_notes
from rendezvousd.common.exit_codes import USAGE
from tests.chaos import sandbox
from tests.support import users
from tests.support.e2e.harness import LIMIT_S, RDZVRUN, STAND_IN
from tests.support.e2e.named_hosts import named_hosts
from tests.support.ports import free_port
from tests.support.users import as_user

pytestmark = pytest.mark.torch(False)
RDZVCTL = str(RDZVRUN.with_name("rdzvctl"))
STATUSES = """
import http.client, sys
for path in ("/healthz", "/readyz", "/", "/metrics", "/api/job", "/api/round?id=job&number=1"):
    page = http.client.HTTPConnection("node-a", 8080)
    page.request("GET", path)
    print(page.getresponse().status)
"""


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=LIMIT_S)


@pytest.mark.system(sandbox.missing())
def test_a_hosted_job_is_closed_to_other_users_and_to_nodes_without_its_run_id(jobs):
    alice, bob, endpoint = as_user(1001), as_user(1002), "node-a:29400"
    with named_hosts(jobs.directory, ("node-a", "node-b")) as (here, there):
        env = {"RENDEZVOUSD_HTTP": "[::]:8080"}
        nodes = [jobs.launch("a", "2", endpoint=endpoint, before=(*here.inside, *alice), env=env)]
        nodes.append(jobs.launch("b", "2", endpoint=endpoint, before=(*there.inside, *bob)))
        jobs.world(2)
        user = jobs.launch("user", "2", endpoint=endpoint, before=(*here.inside, *bob))
        host = jobs.launch("host", "2", run_id="", endpoint=endpoint, before=there.inside)
        assert (user.ends(), host.ends()) == (USAGE, USAGE)
        assert user.printed("another user's job has this port")
        assert host.printed("to join it, give its --rdzv-id")
        logs = [run(*here.inside, *who, RDZVCTL, f"--endpoint={endpoint}", "logs", "job") for who in (alice, bob)]
        assert [it.returncode for it in logs] == [0, 1], logs
        assert run(*there.inside, sys.executable, "-c", STATUSES).stdout.split() == ["200"] * 2 + ["403"] * 4
        assert run(*here.inside, *bob, sys.executable, "-c", STATUSES).stdout.split() == ["200"] * 5 + ["403"]
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.system(users.MISSING)
def test_a_launcher_sends_no_token_to_another_user_at_its_default_endpoint(jobs):
    with socket.create_server(("127.0.0.1", free_port())) as other:
        os.fchown(other.fileno(), 1002, -1)
        line = ("--nnodes=1:2", f"--master-port={other.getsockname()[1]}", "--host-daemon=never", *STAND_IN)
        node = jobs.run("a", *line, env={"RENDEZVOUSD_TOKEN": "0123456789abcdef"})
        assert node.ends() == USAGE
        assert node.printed(r"another user \(uid 1002\) listens at .* name your daemon with --rdzv-endpoint")
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


def test_the_user_of_a_job_needs_no_step_for_a_token_that_was_made_for_it(jobs):
    endpoint, run_id = f"localhost:{free_port()}", f"made-{os.getpid()}"
    options = ["--local-addr=127.0.0.1"]
    node = jobs.launch("a", "1:2", run_id=run_id, endpoint=endpoint, env=job_notes.new_job_token(), options=options)
    jobs.world(1)
    assert jobs.launch("stranger", "1:2", run_id=run_id, endpoint=endpoint).ends() == USAGE
    shown = run(RDZVCTL, f"--endpoint={endpoint}", "status", run_id)
    assert shown.returncode == 0, shown.stderr
    jobs.order("finish")
    assert node.ends() == 0
