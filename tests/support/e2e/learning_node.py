"""A node whose zygote learns, and a folder of installed packages for its script."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

from rdzv.node.launcher.worker_env import VARIES
from rdzv.node.processes.facts import Learning, PreloadRefused, WorkerExited, ZygoteEnded, ZygotePlan
from rdzv.node.processes.supervisor import Supervisor
from tests.support.e2e.processes_harness import marked, until
from tests.support.e2e.zygote_node import WarmNode

# The first line of each script. It lists the files whose code runs in the worker itself.
SPY = (
    "import os, sys; _ran = os.open(os.environ['TORCHELASTIC_ERROR_FILE'], os.O_WRONLY | os.O_CREAT | os.O_TRUNC);"
    "sys.addaudithook(lambda event, it, write=os.write, fd=_ran: event == 'exec' and"
    " len(it[0].co_names) > 0 and write(fd, it[0].co_filename.encode() + b'\\n'))\n"
)


@dataclass(frozen=True)
class Outcome:
    code: int
    stdout: str
    stderr: str
    ran: list[str] = field(compare=False)  # files below site-packages
    end: WorkerExited = field(compare=False)


def install(folder, **modules):
    """Write modules into the folder's site-packages. Two underscores in a name stand for a dot."""
    for name, text in modules.items():
        is_package = any(other.startswith(f"{name}__") for other in modules)
        path = folder / "site-packages" / (name.replace("__", "/") + ("/__init__.py" if is_package else ".py"))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\nLOADED = True\n")


class LearningNode(WarmNode):
    def __init__(self, folder):
        super().__init__(folder)
        self.learning = []
        self.warnings = []

    def env(self, **more):
        path = os.pathsep.join(filter(None, (str(self.folder / "site-packages"), os.environ.get("PYTHONPATH"))))
        places = {"PYTHONPATH": path, "TMPDIR": str(self.folder / "tmp")}
        return super().env(**places, PYTHONDONTWRITEBYTECODE="1", OMP_NUM_THREADS="1", **more)

    def on_fact(self, fact):
        if isinstance(fact, Learning):
            self.learning.append(fact)
        elif isinstance(fact, PreloadRefused | ZygoteEnded):
            self.warnings.append(fact.text)
        elif isinstance(fact, WorkerExited):
            self.facts.put_nowait(fact)

    def write(self, text):
        self.script("train.py", SPY + text)

    async def run(self, rank=0, *, fork=True, hooks=()):
        """Run the script to its end."""
        self.learning.clear()
        out, err, ran = (self.folder / name for name in ("out", "err", "ran"))
        env = {"RANK": str(rank), "LOCAL_RANK": str(rank), "TORCHELASTIC_ERROR_FILE": str(ran)}
        with out.open("w") as stdout, err.open("w") as stderr, open(os.devnull) as stdin:  # noqa: ASYNC230
            streams = {"stdin": stdin.fileno(), "stdout": stdout.fileno(), "stderr": stderr.fileno()}
            command = replace(self.forked(0, self.folder / "train.py", **env), fork=fork, hooks=hooks, **streams)
            await self.supervisor.spawn("r", [command])
        end = await self.fact(WorkerExited)
        files = [it.partition("site-packages/")[2] for it in ran.read_text().splitlines() if "site-packages/" in it]
        return Outcome(-end.signal or end.exit_code, out.read_text(), err.read_text(), files, end)

    async def learned(self):
        """Wait for a zygote that has learned from the last run. Return the reasons of the packages that it lacks."""
        await until(lambda: self.learning and self.learning[-1].state == "learned", "the zygote has learned")
        return {package: reason for package, reason, *_ in self.learning[-1].not_preloaded}


@asynccontextmanager
async def _node(folder, text, modules, plan):
    (folder / "tmp").mkdir()
    self = LearningNode(folder)
    self.write(text)
    vouched = tuple(path.stem for path in folder.glob("site-packages/*"))
    plan = {"vouched": vouched, "worth_s": 0.0, **plan}
    plan = {"learns": True, "calm_s": 0.1, "varies": VARIES, "reports": True, "reserves_s": 0.0, **plan}
    argv = (sys.executable, "-u", str(folder / "train.py"))
    zygote = ZygotePlan(worker_argv=argv, env=self.env(), modules=modules, **plan)
    self.supervisor = await Supervisor.start(self.on_fact, zygote=zygote)
    try:
        yield self
    finally:
        await self.supervisor.close()
    await until(lambda: not marked(self.mark), "everything is gone after close")


def play(story, folder, text, modules=("logging",), **plan):
    """Run a story with a node whose script has this text, and return its result."""

    async def scene():
        async with _node(folder, text, modules, plan) as node:
            return await story(node)

    return asyncio.run(scene())
