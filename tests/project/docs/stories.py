"""Jobs whose consoles the documentation quotes. Each story plays one and returns what was printed."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from tests.project.docs.pages import blocks
from tests.support.e2e.harness import ALL_AT_FIRST, RDZVRUN, JobHarness, LauncherProcess
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.proxy import threaded_proxy
from tests.support.wire.ctl import Rdzvctl

Story = Callable[[JobHarness], str]

STORIES: dict[str, Story] = {}  # by the name that a page gives
STOP = ("--on-daemon-loss=stop",)


TIMED: set[str] = set()  # the stories whose numbers depend on the moment of a kill, or on the machine's speed
RESCUE = ("--rescue", "--nproc-per-node=2", "--max-restarts=3")
LOOP = ROOT / "examples/tutorial/rescued.py"
UPDATE = "        optimizer.zero_grad()\n"
CLOCK = (UPDATE, f"        x = x + time.time() % 1\n{UPDATE}")


def story(play: Story) -> Story:
    STORIES[play.__name__.replace("_", " ")] = play
    return play


def timed(play: Story) -> Story:
    TIMED.add(play.__name__.replace("_", " "))
    return story(play)


def _start(jobs: JobHarness, *arguments: str | Path, name: str = "node-a") -> LauncherProcess:
    """Start a node with the default options, on a wide terminal."""
    jobs.real_torch = True
    (directory := jobs.directory / "run").mkdir(exist_ok=True)
    env = {"PET_START_METHOD": "zygote", "PET_NODE_NAME": name}
    return jobs.start(name, str(RDZVRUN), *map(str, arguments), env=env, directory=directory)


def _shows(jobs: JobHarness, node: LauncherProcess, pattern: str) -> None:
    """Wait for output of the node's workers."""
    jobs.until(lambda: re.search(pattern, node.text()), f"a worker prints {pattern}")


def _ended(node: LauncherProcess, code: int = 0) -> str:
    """Return the console of a job of one node, as it is without a node name."""
    assert node.ends() == code
    return node.text().replace("[node-a]", "[rdzvrun]")


def _killed(jobs: JobHarness, *script: str | Path, after: str) -> str:
    """Return the console of a job whose rank 1 is killed after this line."""
    node = _start(jobs, *RESCUE, *script)
    _shows(jobs, node, after)
    below = psutil.Process(node.process.pid).children(recursive=True)
    next(it for it in below if it.environ().get("RANK") == "1").kill()
    return _ended(node)


def _edited_loop(jobs: JobHarness, *edits: tuple[str, str]) -> Path:
    text = LOOP.read_text()
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    (script := jobs.directory / "train.py").write_text(text)
    return script


@story
def a_kill_costs_one_step(jobs: JobHarness) -> str:
    """The first command of the page about `--rescue`."""
    jobs.real_torch = True
    (jobs.directory / "examples").symlink_to(ROOT / "examples")
    arguments = shlex.split(blocks("docs/rescue/overview.md", "sh")[0].commands()[0])[1:]
    env = {"PET_START_METHOD": "zygote", "PET_NODE_NAME": "node-a"}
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
    reporter = ("-m", "tests.support.e2e.workers.reporter")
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


def _readme_command(story_name: str) -> list[str]:
    """Return the arguments of `rdzvrun` in the README's excerpt of this story."""
    (block,) = (block for block in blocks("README.md", "console") if block.printed_by == story_name)
    return shlex.split(block.typed()[0].removesuffix("&"))[1:]


def _start_in_checkout(jobs: JobHarness, *arguments: str) -> LauncherProcess:
    (directory := jobs.directory / "run").mkdir()
    (directory / "examples").symlink_to(ROOT / "examples")
    return _start(jobs, *arguments)


@story
def a_plain_script_crashes(jobs: JobHarness) -> str:
    console = _ended(_start_in_checkout(jobs, *_readme_command("a plain script crashes")))
    assert "[rank0]" not in console, "the error of the peer is hidden"
    return console


@story
def a_plain_script_hangs(jobs: JobHarness) -> str:
    return _ended(_start_in_checkout(jobs, *_readme_command("a plain script hangs")))


@story
def a_plain_script_stalls(jobs: JobHarness) -> str:
    node = _start_in_checkout(jobs, "--nproc-per-node=2", "--warn-after=5", "examples/trouble.py", "hang")
    node.prints("no step, output or collective .* at read_sample")
    return node.text().replace("[node-a]", "[rdzvrun]")


@story
def a_loader_is_slow(jobs: JobHarness) -> str:
    endpoint = jobs.daemon().endpoint  # without one, rdzvctl would also find the jobs of other tests
    place = (f"--rdzv-endpoint={endpoint}", "--rdzv-id=myjob")
    node = _start_in_checkout(jobs, *place, *_readme_command("a loader is slow"))
    _shows(jobs, node, "step 0")
    return Rdzvctl(endpoint).run("profile", "--seconds=5").out


@story
def a_job_outlives_its_command(jobs: JobHarness) -> str:
    """Its only host is this machine, which needs no ssh."""
    place = (f"--rdzv-endpoint=file://{jobs.directory}/rendezvous", "--rdzv-id=myjob", "--rdzv-conf=trust_folder=1")
    state = {"XDG_STATE_HOME": str(jobs.directory)}
    command = jobs.run("head", "--hosts=localhost", *place, "--no-python", "true", env=state)
    assert command.ends() == 0
    return command.text().replace(str(jobs.directory), "/shared")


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


@timed
def two_nodes_meet_at_a_head_host(jobs: JobHarness) -> str:
    options = ("--nnodes=2", "--nproc-per-node=2", f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=myjob")
    first = _start(jobs, *options, LOOP.with_name("plain.py"))
    first.prints("waiting: 1 of 2 nodes")
    _start(jobs, *options, LOOP.with_name("plain.py"), name="node-b")
    assert first.ends() == 0
    return first.text()


@timed
def a_trainer_is_rescued(jobs: JobHarness) -> str:
    return _killed(jobs, ROOT / "examples/guides/trainer.py", after="'loss'")


@timed
def a_loop_is_rescued(jobs: JobHarness) -> str:
    return _killed(jobs, LOOP, "3", after="epoch 1, batch 9")


@timed
def a_host_of_a_sharded_model_dies(jobs: JobHarness) -> str:
    options = ("--rescue", "--nnodes=2", f"--rdzv-endpoint={jobs.daemon().endpoint}", "--rdzv-id=myjob")
    command = (*options, ROOT / "examples/guides/sharded.py")
    first = _start(jobs, *command)
    first.prints("waiting: 1 of 2 nodes")
    second = _start(jobs, *command, name="node-b")
    _shows(jobs, first, r"(?s)is written every.*\nstep \d\d")
    second.kill()
    _start(jobs, *command, name="node-c")
    _shows(jobs, first, "(?s)resuming from.*\nstep ")
    return first.text()


@timed
def a_rehearsal_passes(jobs: JobHarness) -> str:
    return _ended(_start(jobs, "--rehearse", "--nproc-per-node=2", LOOP, "2"))


@story
def a_rehearsal_fails(jobs: JobHarness) -> str:
    return _ended(_start(jobs, "--rehearse", "--nproc-per-node=2", _edited_loop(jobs, CLOCK)), 1)


@story
def a_resume_is_rehearsed(jobs: JobHarness) -> str:
    script = str(ROOT / "tests/support/e2e/workers/resuming.py")
    return _ended(_start(jobs, "--rehearse-resume", "--nproc-per-node=2", script, "moments"), 1)


@timed
def the_resume_differs(jobs: JobHarness) -> str:
    return _killed(jobs, _edited_loop(jobs, CLOCK), after="batch 9")


@story
def a_value_is_not_carried(jobs: JobHarness) -> str:
    late = "        noise = noise or (it for it in torch.rand(100))\n        x = x + next(noise)\n"
    script = _edited_loop(jobs, ("\nddp = ", "\nnoise = None\nddp = "), (UPDATE, late + UPDATE))
    return _ended(_start(jobs, *RESCUE, script))


@story
def the_rescue_is_off(jobs: JobHarness) -> str:
    batches = "rdzv.batches(state, loader)"
    script = _edited_loop(jobs, ("import sys", "import sys, itertools"), (batches, f"itertools.islice({batches}, 9)"))
    return _ended(_start(jobs, *RESCUE, script))
