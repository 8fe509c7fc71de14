"""Draw a job from a seed."""

import random
import textwrap
from dataclasses import dataclass, field

from tests.node.differential import habits

PORT = "{port}"  # each run has its own


@dataclass
class Launch:
    """One command line, without the launcher's name. Its last word names the job."""

    words: list[str]
    variables: dict[str, str] = field(default_factory=dict)
    after: str = ""  # it starts when a worker has made this note
    late_s: float = 0.0


@dataclass
class Case:
    layout: str
    launches: list[Launch]
    workers: int  # of one node
    stdout: str  # "file", "pipe", "merged" with stderr, "terminal", or one of these two with a stall
    habits: list[str]
    files: dict[str, str]
    lost_by: int = 0  # the signal that the last node gets

    @property
    def fails(self) -> bool:
        return bool(self.lost_by) or self.habits[-1] in habits.FAILURES


def _slurm(step: int, tasks: int) -> dict[str, str]:
    numbers = {"JOB_ID": 77, "JOB_NUM_NODES": 2, "STEP_ID": step, "STEP_NUM_NODES": 1, "STEP_NUM_TASKS": tasks}
    return {f"SLURM_{name}": str(it) for name, it in {**numbers, "NODEID": 0, "PROCID": 0}.items()}


_C10D = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{PORT}", "--local-addr=127.0.0.1"]
_MASTER = ["--master-addr", "127.0.0.1", "--master-port", PORT]
ONE_NODE = {
    "standalone": ["--standalone"],
    "standalone with a size": ["--standalone", "--nnodes=1"],
    "a port": [f"--master-port={PORT}"],
    "a master": ["--nnodes", "1", "--node-rank", "0", *_MASTER],
    "any port": ["--rdzv-backend=c10d", "--rdzv-endpoint=localhost:0", "--local-addr=127.0.0.1"],
    "first task of srun": [f"--master-port={PORT}"],
}
# These start a daemon in a process of its own, so they cost twice as much.
DEAR = ("an endpoint", "two ids", "static", "c10d", "srun for each", "two environments", "lost node", "late node")
STDOUTS = {"file": 12, "pipe": 8, "merged": 6, "terminal": 4, "stalled pipe": 0.3, "stalled terminal": 0.5}
ARGUMENTS = (["--lr", "1e-4"], ["--name=a b"], ["model.size=7b"], [""], ["--local_rank=${local_rank}"], ["-m", "x"])
VARIABLES = (
    {"OMP_NUM_THREADS": "4"},
    {"CUDA_VISIBLE_DEVICES": "0,2"},
    {"SEED": "43", "NCCL_DEBUG": "WARN"},
    {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "localhost"},  # of a platform, for the node
    {"LOGLEVEL": "INFO"},
    {"PYTHONUNBUFFERED": "1"},
)
LOGS = (["--tee=3"], ["--tee", "1", "--role=trainer"], ["--redirects=3"], ["--redirects=0:1"], [])


def draw(seed: int) -> Case:
    chance = random.Random(seed)
    layout = chance.choice(DEAR if chance.random() < 0.2 else list(ONE_NODE))
    workers = chance.choice((1, 2) if layout in DEAR else (1, 1, 2, 2, 3))
    [stdout] = chance.choices(list(STDOUTS), list(STDOUTS.values()))
    options = [f"--nproc-per-node={workers}"]
    if chance.random() < 0.25:
        options += [*chance.choice(LOGS), "--log-dir=../logs", *chance.choice(([], [], ["--local-ranks-filter=0"]))]
    may_fail = layout not in DEAR[1:]  # torchrun's nodes learn of a failure only through a collective
    end = chance.choice([it for it in habits.ENDS if may_fail or it not in habits.FAILURES] + ["returns"] * 4)
    if may_fail and chance.random() < 0.4:
        options.append("--max-restarts=1")
    is_plain = stdout in ("file", "pipe") and len(options) == 1 and layout not in DEAR
    early, late = _habits(chance, stdout, layout, prints_anything=is_plain and end not in habits.FAILURES)
    script = _script(early, late, habits.LOSES_NODE if layout == "lost node" else habits.ENDS[end], chance)
    files = {**habits.FILES, "train.py": script, "run.sh": 'exec "$PYTHON" -u train.py "$@"\n'}
    entry = chance.choice([["train.py"]] * 4 + [["./train.py"], ["-m", "train"], ["--no-python", "sh", "run.sh"]])
    if chance.random() < 0.3:
        options = [word.replace("-", "_").replace("__", "--") if "=../" not in word else word for word in options]
    arguments = [word for words in chance.sample(ARGUMENTS, chance.randrange(3)) for word in words]
    variables = {name: value for some in chance.sample(VARIABLES, chance.randrange(3)) for name, value in some.items()}
    launches = _launches(layout, options, entry, arguments, files)
    for number, launch in enumerate(launches):
        launch.variables |= {**variables, "NODE": str(number)}
    lost_by = chance.choice((2, 9, 15)) if layout == "lost node" else 0
    return Case(layout, launches, workers, stdout, [*early, *late, end], files, lost_by)


def _habits(chance: random.Random, stdout: str, layout: str, *, prints_anything: bool) -> tuple[list[str], list[str]]:
    early = chance.sample(list(habits.EARLY), chance.randrange(4))
    late = chance.sample(list(habits.LATE), chance.randrange(1, 5))
    if stdout.startswith("stalled"):
        late = list(dict.fromkeys([*late, "prints many lines"]))
    if not prints_anything:
        late = [it for it in late if habits.LATE[it].is_text]
    if not all(habits.LATE[it].is_text for it in late):  # the lines of other ranks would come at any place in them
        early = [it for it in early if not _prints_everywhere(habits.EARLY[it])]
        late = [it for it in late if not _prints_everywhere(habits.LATE[it])]
    if layout == "two ids":  # two jobs in one folder
        early = [it for it in early if not habits.EARLY[it].is_first_rank]
    if layout == "late node":
        early = list(dict.fromkeys(["makes a new folder", *early]))
    return early, late


def _prints_everywhere(habit: habits.Habit) -> bool:
    return not habit.is_first_rank and "say(" in habit.code


def _script(early: list[str], late: list[str], end: str, chance: random.Random) -> str:
    def block(name: str, habit: habits.Habit) -> str:
        code = f"ran({name!r})\n{habit.code}\n"
        return f"if RANK == 0:\n{textwrap.indent(code, '    ')}" if habit.is_first_rank else code

    parts = [habits.HEAD, *(block(it, habits.EARLY[it]) for it in early)]
    parts += ["import torch\n"] if chance.random() < 0.7 else []
    parts += [block(it, habits.LATE[it]) for it in late]
    parts += ["if 'saver' in dir():\n    saver.join(0 if FINISHES else None)\n".replace("FINISHES", str(end == "pass"))]
    parts += ["ran('the end')\nif sys.argv[-1] == 'long':\n    note(f'{NOTES}/long', '')\n"]
    parts += ["    wait_for(f'{NOTES}/ended-1')\n"]
    return "".join(parts) + end + "\n"


def _launches(layout: str, options: list[str], entry: list[str], arguments: list[str], files: dict) -> list[Launch]:
    def line(place: list[str], job: str = "job", script: list[str] = entry) -> list[str]:
        return [*place, *options, *script, *arguments, job]

    def static(rank: int) -> list[str]:
        return ["--nnodes=2", f"--node-rank={rank}", *_MASTER]

    named = [*_C10D, "--rdzv-id=100"]
    match layout:
        case "an endpoint":
            return [Launch(line(named))]
        case "two ids":
            return [Launch(line(named, "long")), Launch(line([*_C10D, "--rdzv-id=101"], "short"), after="long")]
        case "static" | "lost node":
            return [Launch(line(static(rank))) for rank in (0, 1)]
        case "c10d":
            return [Launch(line(["--nnodes=2", *named])) for _ in (0, 1)]
        case "late node":
            return [Launch(line(["--nnodes=1:2", *named]), late_s=late_s) for late_s in (0, 8)]
        case "srun for each":
            return [Launch(line(static(rank), f"run-12-00-0{rank}"), _slurm(rank, 1)) for rank in (0, 1)]
        case "two environments":
            files |= {f"{home}/tool": f"#!/{home}/bin/python\n{_AS_TOOL}" for home in ("opt", "home")}
            return [Launch(line(static(rank), script=[f"{it}/tool"])) for rank, it in enumerate(("opt", "home"))]
    return [Launch(line(ONE_NODE[layout]), _slurm(2, 4) if layout == "first task of srun" else {})]


_AS_TOOL = "import os, runpy, sys\nsys.path[0] = os.getcwd()\nrunpy.run_path('train.py', run_name='__main__')\n"
