"""Jobs whose consoles the documentation quotes. Each story plays one and returns what was printed."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from tests.e2e.harness import ALL_AT_FIRST, JobHarness, LauncherProcess
from tests.e2e.speaking import SPEAKER
from tests.ports import free_port
from tests.proxy import threaded_proxy
from tests.wire.ctl import Rdzvctl

Story = Callable[[JobHarness], str]

STORIES: dict[str, Story] = {}  # by the name that a page gives
STOP = ("--on-daemon-loss=stop",)


def story(play: Story) -> Story:
    STORIES[play.__name__.replace("_", " ")] = play
    return play


def _pair(jobs: JobHarness) -> tuple[LauncherProcess, LauncherProcess]:
    """Two nodes with two workers each, which train."""
    jobs.daemon()
    one, other = (jobs.launch(name, "1:2", nproc=2, restarts=3, conf=ALL_AT_FIRST) for name in ("node-a", "node-b"))
    jobs.world(4)
    return one, other


@story
def a_node_dies(jobs: JobHarness) -> str:
    one, other = _pair(jobs)
    other.kill()
    jobs.world(2)
    one.prints("round 2: ")
    return one.text()


@story
def a_node_waits(jobs: JobHarness) -> str:
    jobs.daemon()
    node = jobs.launch("node-b", "2")
    node.prints("waiting")
    return node.text()


@story
def an_operator_asks_why(jobs: JobHarness) -> str:
    served = jobs.daemon()
    jobs.launch("node-a", "2", run_id="myjob").prints("waiting: 1 of 2 nodes")
    return Rdzvctl(served.endpoint).run("why").out


@story
def workers_report_progress(jobs: JobHarness) -> str:
    served = jobs.daemon()
    reporter = ("-m", "tests.e2e.workers.reporter")
    jobs.launch("node-a", "2", nproc=2, worker=reporter).prints("waiting: 1 of 2 nodes")  # ranks go by arrival
    jobs.launch("node-b", "2", worker=reporter)
    rdzvctl = Rdzvctl(served.endpoint)
    reported = re.compile(r"(?s)step 29,.* 5\.00 times")
    return jobs.until(lambda: reported.search(rdzvctl.run("status").out), "all workers have reported").string


@story
def a_worker_fails(jobs: JobHarness) -> str:
    jobs.daemon()
    script = shutil.copy(Path(__file__).with_name("nan_loss.py"), jobs.directory / "train.py")
    one = jobs.launch("node-a", "2", nproc=2, worker=[str(script)])
    one.prints("waiting: 1 of 2 nodes")  # ranks go by arrival
    jobs.launch("node-b", "2", nproc=2, worker=[str(script)])
    assert one.ends() == 1
    return one.text()


@story
def a_worker_hangs(jobs: JobHarness) -> str:
    jobs.real_torch = True
    jobs.daemon()
    options = ["--hang-timeout=5", "--start-method=zygote"]
    node = jobs.launch("node-a", nproc=4, restarts=1, options=options, worker=["examples/hang.py"])
    assert node.ends() == 0
    return node.text()


@story
def a_peer_fails(jobs: JobHarness) -> str:
    node = jobs.run("node-a", "--node-name=node-a", "--nproc-per-node=2", SPEAKER, "loses")
    assert node.ends() == 1
    return node.text().replace("[rdzvrun]", "[node-a]")


@story
def a_job_runs(jobs: JobHarness) -> str:
    """The daemon's log."""
    served = jobs.daemon()
    for name in ("a", "b"):
        jobs.launch(name, "2", nproc=2, run_id="demo")
    jobs.world(4)
    jobs.until(lambda: "round 1 runs" in served.text(), "the daemon logs it")
    return served.text()


@story
def workers_end_with_their_lease(jobs: JobHarness) -> str:
    """The console of the node that is cut off, then that of the other."""
    served, port = jobs.daemon(), free_port()
    with threaded_proxy(served.port, port) as cable:
        near = jobs.launch("near", "1:2", conf=ALL_AT_FIRST, options=STOP)
        far = jobs.launch("far", "1:2", conf=ALL_AT_FIRST, options=STOP, endpoint=f"127.0.0.1:{port}")
        jobs.world(2)
        cable.hold()
        near.prints("waiting: workers may be alive on")
        far.prints("the lease of .* has ended")
        return far.text() + near.text()


@story
def a_lease_is_too_short(jobs: JobHarness) -> str:
    jobs.daemon()
    node = jobs.launch("a", conf={"lease": "2"}, options=STOP)
    assert node.ends() == USAGE
    return node.text()


@story
def the_daemon_stays_away(jobs: JobHarness) -> str:
    served = jobs.daemon()
    node = jobs.launch("a", conf={"daemon_loss_timeout": "3"})
    jobs.world(1)
    served.process.kill()
    assert node.ends() == RUN_AGAIN
    return node.text()


@story
def faults_on_purpose(jobs: JobHarness) -> str:
    jobs.daemon()
    node = jobs.launch("node-a", restarts=1000, options=["--chaos=kill-worker=1s"])
    node.prints("chaos: SIGKILL")
    return node.text()


@story
def a_launcher_hosts_the_daemon(jobs: JobHarness) -> str:
    endpoint = f"localhost:{free_port()}"
    host = jobs.launch("node-a", "2", endpoint=endpoint)
    host.prints("hosting the rendezvous here")
    other = jobs.launch("node-b", "2", endpoint=endpoint)
    other.prints("hosted by")
    return host.text() + other.text()


@story
def a_secure_daemon(jobs: JobHarness) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(jobs.directory))
        return jobs.daemon("--secure", listen="[::]:0").text()


@story
def a_job_goes_back(jobs: JobHarness) -> str:
    jobs.daemon()
    jobs.order("fail")
    node = jobs.launch("node-a", restarts=1, worker=["tests/e2e/workers/busy.py", "asks"])
    node.prints("went back")
    return node.text()
