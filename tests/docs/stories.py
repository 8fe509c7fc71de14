"""Jobs whose consoles the documentation quotes. Each story plays one and returns what was printed."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs.pages import blocks
from tests.e2e.harness import ALL_AT_FIRST, RDZVRUN, JobHarness
from tests.paths import ROOT
from tests.ports import free_port
from tests.proxy import threaded_proxy
from tests.wire.ctl import Rdzvctl

Story = Callable[[JobHarness], str]

STORIES: dict[str, Story] = {}  # by the name that a page gives
STOP = ("--on-daemon-loss=stop",)


def story(play: Story) -> Story:
    STORIES[play.__name__.replace("_", " ")] = play
    return play


@story
def a_kill_costs_one_step(jobs: JobHarness) -> str:
    """The first command of the README."""
    jobs.real_torch = True
    (jobs.directory / "examples").symlink_to(ROOT / "examples")
    arguments = shlex.split(blocks("README.md", "sh")[0].commands()[-1])[1:]
    env = {"PET_START_METHOD": "zygote", "PET_NODE_NAME": "node-a"}
    jobs.columns = 1000  # one line has the path of this directory
    node = jobs.start("node-a", str(RDZVRUN), *arguments, env=env, directory=jobs.directory)
    assert node.ends() == 0
    assert re.findall(r":0\] step (\d)", node.text()) == list("123445")
    return node.text().replace("[node-a]", "[rdzvrun]")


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
def a_secure_daemon(jobs: JobHarness) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(jobs.directory))
        return jobs.daemon("--secure", listen="[::]:0").text()
