"""A daemon and launchers of different versions."""

from __future__ import annotations

import re
import sys

import pytest

from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.releases import OLDEST, VERSION
from tests.releases import COMMITS, HERE, LAST
from tests.support.e2e.harness import WITH_STORE, JobHarness, until
from tests.support.e2e.versioned import DAEMON, LAUNCHER, serve
from tests.support.etcd import etcd
from tests.support.paths import ROOT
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


# Serves as a daemon before the oldest release, which sends no kind of its explanations.
TOO_OLD = """
from rendezvousd import cli
from rendezvousd.rpc import render
render.about = render.about_wait = render.about_spare = lambda job: type("Kind", (), {"value": ""})
raise SystemExit(cli.main())
"""
# Runs a launcher that names the release in its first argument.
NAMED = """
import sys
import rdzv
from rdzv import run
rdzv.__version__ = sys.argv.pop(1)
raise SystemExit(run.main())
"""


def test_the_tests_run_the_oldest_and_the_last_release():
    assert COMMITS.keys() == {OLDEST, LAST}


@pytest.mark.parametrize("release", ["0.12.0", "", "0.13.0", "1.0.0rc1"])
def test_a_daemon_refuses_only_a_launcher_that_names_a_release_before_the_oldest(jobs, release):
    words = (f"--rdzv-endpoint={serve(jobs, *DAEMON)}", "--rdzv-id=job", "--no-python", "true")
    node = jobs.start("a", sys.executable, "-c", NAMED, release, *words)
    assert node.ends() == (USAGE if release == "0.12.0" else 0)
    line = f"this node has release 0.12.0, and rendezvousd {VERSION} serves {OLDEST} and later: upgrade the node"
    assert (line in node.text()) == (release == "0.12.0")


def test_a_launcher_refuses_a_daemon_before_the_oldest_release(jobs):
    endpoint = serve(jobs, sys.executable, "-c", TOO_OLD)
    node = jobs.launch("a", endpoint=endpoint)
    assert node.ends() == USAGE
    node.prints(f"the daemon at {endpoint} has a release before {OLDEST}: upgrade the daemon first")
    assert not jobs.progress()


def test_an_option_that_the_daemon_does_not_know_is_refused(jobs: JobHarness) -> None:
    endpoint = serve(jobs, sys.executable, "-c", EARLIER)
    node = jobs.launch(
        "a", endpoint=endpoint, options=["--nnodes=1:2", "--checkpoint-dir=out", "--resume-args=--resume"]
    )
    assert node.ends() == USAGE
    node.prints(f"has version {VERSION} and uses --resume-args, which rendezvousd {VERSION} does not know")


def test_workers_train_on_while_their_etcd_daemon_is_upgraded(jobs, tmp_path, released):
    endpoint = f"127.0.0.1:{free_port()}"
    with etcd(tmp_path) as cluster:
        command = (*DAEMON, f"--listen={endpoint}", "--backend=etcd", f"--etcd-endpoints={cluster.endpoints[0]}")
        old = jobs.start("old", *command, env=released)
        until(lambda: status(endpoint, "Rendezvous/GetDaemon") == "OK", "the daemon listens")
        options = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", "--nnodes=2", "--max-restarts=1")
        nodes = [
            jobs.start(name, *LAUNCHER, *options, *WITH_STORE, env={**released, "PET_HOST_DAEMON": "never"})
            for name in "ab"
        ]
        first = jobs.world(2)
        old.process.kill()
        old.ends()
        new = jobs.start("new", *command)
        until(lambda: "serves on" in new.text(), "the new daemon leads")
        jobs.goes_on(first)
        jobs.order("rank-1", "exit 3")
        jobs.world(2, after=first)
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]
        watermark = call(endpoint, "Operator/GetJob", run_id="job").watermark
        assert (watermark.round, watermark.restarts_used) == (2, 1)


@pytest.mark.parametrize("older", [slow("daemon"), "launcher"])
def test_a_release_and_this_version_run_a_job_together(jobs, released, older):
    """As during an upgrade: the daemon first, or by mistake a launcher first."""
    endpoint = serve(jobs, *DAEMON, env=released if older == "daemon" else None)
    options = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", "--nnodes=2", "--max-restarts=1")
    nodes = [
        jobs.start(name, *LAUNCHER, *options, *WITH_STORE, env=released if with_env else None)
        for name, with_env in (("a", older == "launcher"), ("b", False))
    ]
    first = jobs.world(2)
    jobs.order("rank-1", "exit 3")
    jobs.world(2, after=first)
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]


def launch_both(jobs, released, *words):
    """Start rank 0 with the release, and rank 1 with this version."""
    options = (f"--rdzv-endpoint={serve(jobs, *DAEMON)}", "--rdzv-id=job", "--nnodes=2", "--max-restarts=1")
    return [
        jobs.start(name, *LAUNCHER, *options, f"--node-rank={rank}", *words, env={**env, "OMP_NUM_THREADS": "1"})
        for rank, (name, env) in enumerate((("a", released), ("b", {})))
    ]


@pytest.mark.parametrize("kind", ["rounds", slow("trainer"), slow("lightning")])
def test_workers_of_both_releases_train_one_model(jobs, released, kind):
    recovery = ["--recovery=inprocess"] if kind == "rounds" else []
    nodes = launch_both(jobs, released, *recovery, str(HERE / "mixed.py"), kind, str(jobs.directory / "out"))
    assert [node.ends() for node in nodes] == [0, 0]
    first, second = (re.findall("trained 4 steps to .*", node.text()) for node in nodes)
    assert first == second != []


@pytest.mark.slow
def test_workers_of_both_releases_are_rescued_together(jobs, released):
    rescues = f"--rescue-dir={jobs.directory / 'rescues'}"
    nodes = launch_both(jobs, released, "--rescue", rescues, str(ROOT / "examples/one_kill.py"))
    assert [node.ends() for node in nodes] == [0, 0]
    assert "".join(node.text() for node in nodes).count("\nstep 1\n") == 1
