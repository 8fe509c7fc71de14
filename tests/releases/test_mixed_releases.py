"""Nodes of two releases share a job, or the odd one is refused with a line that names both (Admit)."""

import re
import subprocess
import sys

import pytest

import rendezvousd
from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.releases import is_before
from rendezvousd.rpc.version_skew import KNOWN_OPTIONS
from tests.releases import COMMITS, check_out
from tests.support.e2e.harness import STAND_IN, WORKERS
from tests.support.e2e.versioned import DAEMON, LAUNCHER, serve
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.slow import slow

TODAY = rendezvousd.__version__
NAMES = {"0.1": "0.1", "0.2": "0.2"} | {it: f"{it}.0" for it in list(COMMITS)[2:]}  # in a refusal
CURE = "they cannot share a job: stop all its nodes, and start them with the same release"
# By the first daemon that has served them to a released launcher. No option may move to a later one.
SERVED_SINCE = {
    (0, 1): ("--rescue",),
    (0, 2): ("--drain-grace=5", "--hang-timeout=600", "--on-daemon-loss=stop", "--rdzv-conf=grow=polite"),
    (0, 3): ("--health-command=true", "--node-multiple=2", "--segment-size=1"),
    (0, 7): ("--recovery=inprocess", "--late-seats"),
    (0, 8): ("--outage-timeout=60", "--on-event=true", "--bad-hosts-file={}/bad-hosts"),
}
TRAINERS = ("trainer", "lightning")


@pytest.fixture
def old(version, tmp_path):
    """The environment for the programs of the release."""
    if sys.version_info < (3, 11):
        pytest.skip("the releases need Python 3.11")
    try:
        return check_out(version, tmp_path / "release") | {"RELEASE": version}
    except subprocess.CalledProcessError:
        pytest.skip("this checkout does not have the release")


def launch(jobs, name, endpoint, *words, env=None, nnodes="2"):
    options = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=job", f"--nnodes={nnodes}")
    env = {**(env or {}), "OMP_NUM_THREADS": "1"}
    named = f"--rdzv-conf=node_name={name}" if env.get("RELEASE") == "0.1" else f"--node-name={name}"
    return jobs.start(name, *LAUNCHER, *options, named, *words, env=env)


def script(jobs, kind):
    return str(WORKERS / "of_any_release.py"), kind, str(jobs.directory / "out")


def assert_same_training(nodes):
    assert [it.ends() for it in nodes] == [0, 0]
    first, second = (re.findall("trained 4 steps to .*", it.text()) for it in nodes)
    assert first == second != []


def assert_refused(node, release, other, other_release, why):
    assert node.ends() == USAGE
    line = f"this node has release {release}, and {other} has release {other_release}; with {why}, {CURE}"
    assert node.printed(re.escape(line))


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.4"])
@pytest.mark.parametrize("kind", TRAINERS)
@pytest.mark.parametrize("old_rank", [0, 1])
def test_callbacks_train_with_those_of_a_compatible_release(jobs, old, kind, old_rank):
    endpoint = serve(jobs, *DAEMON)
    nodes = [
        launch(jobs, name, endpoint, f"--node-rank={rank}", *script(jobs, kind), env=old if rank == old_rank else None)
        for rank, name in enumerate("ab")
    ]
    assert_same_training(nodes)


@pytest.mark.parametrize(
    ("version", "kind"),
    [
        ("0.3", "trainer"),
        slow("0.3", "lightning"),
        *(slow(version, kind) for version in ("0.1", "0.2") for kind in TRAINERS),
    ],
)
@pytest.mark.slow
def test_a_node_whose_callback_meets_an_older_one_leaves_and_uses_no_restart(jobs, old, version, kind):
    endpoint = serve(jobs, *DAEMON)
    first = launch(jobs, "a", endpoint, *script(jobs, kind), env=old)
    odd = launch(jobs, "b", endpoint, *script(jobs, kind))
    assert_refused(odd, TODAY, "node a", NAMES[version], "RendezvousCallback")
    assert_same_training([first, launch(jobs, "c", endpoint, *script(jobs, kind), env=old)])


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.2", "0.3"])
@pytest.mark.parametrize("kind", TRAINERS)
def test_the_callback_is_refused_also_if_the_older_node_hosts_the_daemon(jobs, old, version, kind):
    endpoint = f"127.0.0.1:{free_port()}"
    launch(jobs, "a", endpoint, "--host-daemon=always", *script(jobs, kind), env=old)
    node = launch(jobs, "b", endpoint, "--host-daemon=never", *script(jobs, kind))
    assert_refused(node, TODAY, "node a", NAMES[version], "RendezvousCallback")


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.3"])
def test_a_trainer_recognises_the_message_of_an_older_rank_0_without_the_daemon(jobs, old):
    endpoint = serve(jobs, *DAEMON, env=old)
    launch(jobs, "a", endpoint, "--node-rank=0", *script(jobs, "trainer"), env=old)
    node = launch(jobs, "b", endpoint, "--node-rank=1", *script(jobs, "trainer"))
    assert_refused(node, TODAY, "the node of rank 0", "0.3", "RendezvousCallback")


@pytest.mark.parametrize(
    ("version", "first"),
    [
        ("0.4", "new"),
        slow("0.4", "old"),
        slow("0.9", "new"),
        slow("0.10", "new"),
        slow("0.10", "old"),
        *(slow(it, "new") for it in ("0.1", "0.2", "0.3")),
    ],
)
def test_with_rescue_the_node_of_another_release_is_refused_and_the_job_goes_on(jobs, old, version, first):
    endpoint, rescue = serve(jobs, *DAEMON), ("--rescue", *STAND_IN)
    sides = [(TODAY, None, rescue), (NAMES[version], old, STAND_IN if is_before(version, (0, 4)) else rescue)]
    (release, env, words), (odd_release, odd_env, odd_words) = sides if first == "new" else sides[::-1]
    launch(jobs, "a", endpoint, *words, env=env, nnodes="1")
    world = jobs.world(1)
    odd = launch(jobs, "b", endpoint, *odd_words, env=odd_env, nnodes="1")
    assert_refused(odd, odd_release, "node a", release, "--rescue")
    jobs.goes_on(world)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.3"])
def test_an_older_rank_1_names_both_releases_without_the_daemon(jobs, old):
    endpoint = serve(jobs, *DAEMON, env=old)
    node = launch(jobs, "a", endpoint, "--node-rank=0", *script(jobs, "trainer"))
    odd = launch(jobs, "b", endpoint, "--node-rank=1", *script(jobs, "trainer"), env=old)
    for it in (node, odd):
        assert it.ends() == 1
        assert f"has release 0.3, and the node of rank 0 has release {TODAY}" in it.text()


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.4"])
def test_rescue_is_refused_beside_an_older_node_that_hosts_the_daemon(jobs, old):
    endpoint = f"127.0.0.1:{free_port()}"
    launch(jobs, "a", endpoint, "--host-daemon=always", "--rescue", *STAND_IN, env=old)
    node = launch(jobs, "b", endpoint, "--host-daemon=never", "--rescue", *STAND_IN)
    assert_refused(node, TODAY, "node a", NAMES["0.4"], "--rescue")


@pytest.mark.slow
@pytest.mark.parametrize("version", [it for it in COMMITS if not is_before(it, (0, 4))])
def test_a_kill_is_rescued_at_an_earlier_daemon(jobs, old, version):
    endpoint, rescues = serve(jobs, *DAEMON, env=old), f"--rescue-dir={jobs.directory / 'rescues'}"
    words = ("--rescue", rescues, "--max-restarts=1", str(ROOT / "examples/one_kill.py"))
    nodes = [launch(jobs, name, endpoint, *words) for name in "ab"]
    assert [it.ends() for it in nodes] == [0, 0]
    assert "".join(it.text() for it in nodes).count("\nstep 1\n") == 1
    assert nodes[0].text().count("the daemon has release 0.4.0;") == (version == "0.4")
    assert nodes[0].text().count("this job has --bad-numbers=warn") == is_before(version, (0, 6))


@pytest.mark.slow
@pytest.mark.parametrize("version", [it for it in COMMITS if not is_before(it, (0, 4))])
def test_the_self_test_passes_at_an_earlier_daemon(jobs, old):
    endpoint = serve(jobs, *DAEMON, env=old)
    nodes = [launch(jobs, name, endpoint, "--self-test") for name in "ab"]
    assert [it.ends() for it in nodes] == [0, 0]
    assert "self-test passed" in nodes[0].text()


@pytest.mark.parametrize("version", [it if it == "0.4" else slow(it) for it in COMMITS])
def test_an_earlier_daemon_serves_all_options_that_it_has_served_to_any_release(jobs, old, version):
    options = [it for first, some in SERVED_SINCE.items() if not is_before(version, first) for it in some]
    if "--late-seats" in options:
        options.remove("--rescue")  # they exclude each other; `test_a_kill_is_rescued_at_an_earlier_daemon` has it
    options = [option.format(jobs.directory) for option in options]
    endpoint = serve(jobs, *DAEMON, env=old)
    nodes = [launch(jobs, name, endpoint, *options, *STAND_IN) for name in "ab"]
    jobs.world(2)
    jobs.order("finish")
    assert [it.ends() for it in nodes] == [0, 0]


def test_each_option_that_a_daemon_may_refuse_is_tried_with_the_earlier_ones():
    tried = [it for some in SERVED_SINCE.values() for it in some]
    untried = {name for name in KNOWN_OPTIONS if not any(it.startswith(name) for it in tried)}
    assert untried == {"--service", "--needs", "--ready-command"}, "the next tests have these"


@pytest.mark.parametrize("option", ["--service=server", "--needs=server"])
@pytest.mark.parametrize("version", [slow(version) for version in COMMITS if is_before(version, (0, 11))])
def test_an_earlier_daemon_runs_no_process_of_a_job_with_services(jobs, old, option):
    node = launch(jobs, "a", serve(jobs, *DAEMON, env=old), option, *STAND_IN, nnodes="1")
    assert node.ends() == USAGE
    assert node.printed("upgrade the daemon first")
    assert not jobs.progress()


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.11"])
@pytest.mark.parametrize("is_first", [True, False])
def test_a_launcher_that_would_not_wait_for_a_service_is_refused(jobs, old, is_first):
    endpoint = serve(jobs, *DAEMON)
    starts = [
        lambda: launch(jobs, "a", endpoint, "--needs=server", *STAND_IN, nnodes="1", env=old),
        lambda: launch(jobs, "s", endpoint, "--service=server", "--ready-command=true", *STAND_IN, nnodes="1"),
    ]
    first = starts[not is_first]()
    first.prints("waiting")
    second = starts[is_first]()
    trainer = first if is_first else second
    assert trainer.ends() == USAGE
    assert trainer.printed("service server on s has --ready-command, which release 0.11.0 on a does not know")
    assert not jobs.progress()


@pytest.mark.slow
@pytest.mark.parametrize("version", list(COMMITS)[1:])
@pytest.mark.parametrize("old_rank", [0, 1])
def test_workers_of_two_releases_recover_in_process(jobs, old, old_rank):
    endpoint, words = serve(jobs, *DAEMON), ("--recovery=inprocess", "--max-restarts=1", *script(jobs, "rounds"))
    nodes = [
        launch(jobs, name, endpoint, f"--node-rank={rank}", *words, env=old if rank == old_rank else None)
        for rank, name in enumerate("ab")
    ]
    assert_same_training(nodes)
