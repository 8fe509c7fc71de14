"""A daemon and launchers of different versions."""

from __future__ import annotations

import subprocess
import sys

import pytest

import rendezvousd
from rendezvousd.common.exit_codes import USAGE
from tests.releases import COMMITS, LAST, check_out
from tests.support.e2e.harness import WITH_STORE, JobHarness, until
from tests.support.e2e.versioned import DAEMON, LAUNCHER, serve
from tests.support.etcd import etcd
from tests.support.ports import free_port
from tests.support.slow import slow
from tests.support.wire.calls import call, status

# Serves as a daemon of an earlier version, which knows none of the options that need it.
EARLIER = """
from rendezvousd import cli
from rendezvousd.rpc import version_skew
version_skew.KNOWN_OPTIONS = frozenset()
raise SystemExit(cli.main())
"""


def test_an_option_that_the_daemon_does_not_know_is_refused(jobs: JobHarness) -> None:
    endpoint = serve(jobs, sys.executable, "-c", EARLIER)
    node = jobs.launch("a", endpoint=endpoint, options=["--hang-timeout=60"])
    assert node.ends() == USAGE
    version = rendezvousd.__version__
    node.prints(f"has version {version} and uses --hang-timeout, which rendezvousd {version} does not know")


@pytest.fixture(params=[version if version == LAST else slow(version) for version in COMMITS])
def env(request, tmp_path):
    """The environment for the programs of a release."""
    if sys.version_info < (3, 11):
        pytest.skip("the releases need Python 3.11")
    try:
        return check_out(request.param, tmp_path / "release")
    except subprocess.CalledProcessError:
        pytest.skip("this checkout does not have the release")


def test_workers_train_on_while_their_etcd_daemon_is_upgraded(jobs, tmp_path, env):
    endpoint = f"127.0.0.1:{free_port()}"
    with etcd(tmp_path) as cluster:
        command = (*DAEMON, f"--listen={endpoint}", "--backend=etcd", f"--etcd-endpoints={cluster.endpoints[0]}")
        old = jobs.start("old", *command, env=env)
        until(lambda: status(endpoint, "Rendezvous/GetDaemon") == "OK", "the daemon listens")
        options = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", "--nnodes=2", "--max-restarts=1")
        nodes = [
            jobs.start(name, *LAUNCHER, *options, *WITH_STORE, env={**env, "PET_HOST_DAEMON": "never"}) for name in "ab"
        ]
        first = jobs.world(2)
        old.process.kill()
        old.ends()
        new = jobs.start("new", *command)
        until(lambda: "serves on" in new.text(), "the new daemon leads")
        jobs.order("rank-1", "exit 3")
        jobs.world(2, after=first)
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]
        watermark = call(endpoint, "Operator/GetJob", run_id="job").watermark
        assert (watermark.round, watermark.restarts_used) == (2, 1)


@pytest.mark.parametrize("older", [slow("daemon"), slow("launcher")])
def test_a_release_and_this_version_run_a_job_together(jobs, env, older):
    """As during an upgrade: the daemon first, or by mistake a launcher first."""
    endpoint = serve(jobs, *DAEMON, env=env if older == "daemon" else None)
    options = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", "--nnodes=2", "--max-restarts=1")
    nodes = [
        jobs.start(name, *LAUNCHER, *options, *WITH_STORE, env=env if with_env else None)
        for name, with_env in (("a", older == "launcher"), ("b", False))
    ]
    first = jobs.world(2)
    jobs.order("rank-1", "exit 3")
    jobs.world(2, after=first)
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
