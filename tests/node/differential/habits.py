"""What scripts do, in a few lines each. Most are common in public training scripts. None needs the real torch."""

from dataclasses import dataclass

# Each script begins with this. `ran` counts how often a habit has run, and `leaves` names a process that it leaves.
HEAD = """import os, sys, time
RANK, WORLD, TRY = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "TORCHELASTIC_RESTART_COUNT"))
NOTES = os.environ["NOTES"]
def note(name, text):
    with open(name, "a") as file:
        file.write(f"{text}\\n")
def ran(habit):
    note(f"{NOTES}/ran", f"{sys.argv[-1][:4]} {habit} in rank {RANK} of {WORLD}")
def leaves(name, pid):
    note(f"{NOTES}/left", f"{name} {pid}")
def say(text):
    os.write(1, f"out: {RANK} {text}\\n".encode())
def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.02)
def barrier(name):
    note(f"{NOTES}/{name}-{TRY}-{RANK}", "")
    for rank in range(WORLD):
        wait_for(f"{NOTES}/{name}-{TRY}-{rank}")
"""
# It waits until the launcher has ended, and then prints, so it dies if its output has no reader.
UPLOAD = """while [ ! -e "$NOTES/over" ]; do sleep 0.05; done
echo uploading >&2 && echo whole > "stored-$1"
"""
FILES = {
    "upload.sh": UPLOAD,
    "settings.env": "TORCH_CPP_LOG_LEVEL=ERROR\nWANDB_MODE=offline\n",
    "tasks": "first second third fourth",
    "helper.py": "RATE = 0.1\n",
    "configure.py": "import os\nos.environ.update(line.strip().split('=') for line in open('settings.env'))\n",
    "vendor/extra.py": "NAME = 'vendored'\n",
}


@dataclass(frozen=True)
class Habit:
    code: str
    is_first_rank: bool = True  # no other rank has it
    is_text: bool = True  # it prints only whole lines that begin with "out: "


def everywhere(code: str, **more) -> Habit:
    return Habit(code, is_first_rank=False, **more)


# Before `import torch`.
EARLY = {
    "takes a task from a queue": Habit(
        "task, *rest = open('tasks').read().split()\nopen('tasks', 'w').write(' '.join(rest))\nnote('taken', task)"
    ),
    "makes a new folder": Habit("os.makedirs(f'runs/{TRY}')"),
    "reads variables from a file": everywhere(
        "os.environ.update(line.strip().split('=') for line in open('settings.env'))"
    ),
    "imports a module that sets variables": everywhere("import configure"),
    "sets a constant variable": everywhere("os.environ['TOKENIZERS_PARALLELISM'] = 'false'"),
    "sets a constant variable of a library": everywhere("os.environ['OMP_WAIT_POLICY'] = 'PASSIVE'"),
    "computes the name of a variable": everywhere("os.environ['MKL_' + 'DYNAMIC'] = 'FALSE'"),
    "chooses its device": everywhere("os.environ['CUDA_VISIBLE_DEVICES'] = os.environ['LOCAL_RANK']"),
    "gives defaults for a plain start": everywhere("os.environ.setdefault('MASTER_PORT', '29501')"),
    "extends its search path": everywhere("sys.path.insert(0, 'vendor')\nimport extra\nsay(extra.NAME)"),
    "imports a module beside it": everywhere("import helper\nsay(helper.RATE)"),
    "prints a banner": Habit("say('starting')"),
}
LATE = {
    "prints its arguments": everywhere("say(sys.argv[1:-1])"),
    "prints its variables": everywhere(
        "say([os.environ.get(name) for name in ('LOCAL_RANK', 'LOCAL_WORLD_SIZE', 'GROUP_RANK', 'ROLE_NAME', "
        "'OMP_NUM_THREADS', 'TORCHELASTIC_MAX_RESTARTS', 'SEED', 'CUDA_VISIBLE_DEVICES')])"
    ),
    "prints its own name": Habit("say((__name__, os.path.basename(__file__), sys.path[0] == os.getcwd()))"),
    "prints records": Habit("print('17\\tcat\\n18\\tdog')", is_text=False),
    "prints bytes": Habit("sys.stdout.buffer.write(bytes(range(256)) * 9)", is_text=False),
    "leaves its last line open": Habit("print('{\"loss\": 0.5}', end='')", is_text=False),
    "draws a bar on stdout": Habit("for step in range(3):\n    print(f'\\r{step}/3', end='')\nprint()", is_text=False),
    "draws a bar on stderr": everywhere("print('\\r1/2\\r2/2', file=sys.stderr)"),
    "prints many lines": everywhere("for sample in range(4000):\n    say(f'{sample:040d}')"),
    "prints other alphabets": everywhere("say('\\u635f\\u5931 \\u00e9')"),
    "prints a caught exception": Habit(
        "import traceback\ntry:\n    1 / 0\nexcept ZeroDivisionError:\n    traceback.print_exc()"
    ),
    "logs to a file": everywhere(
        "import logging\nlogging.basicConfig(filename=f'train-{RANK}.log', level=20)\nlogging.info('step')"
    ),
    "silences the other ranks": everywhere("if RANK:\n    sys.stdout = open(os.devnull, 'w')"),
    "reads stdin": Habit("say(repr(sys.stdin.read()))"),
    "saves at its exit": everywhere("import atexit\natexit.register(note, f'at-exit-{RANK}', 'saved')"),
    "leaves a file open": everywhere("metrics = open(f'metrics-{RANK}', 'w')\nmetrics.write('0.5')"),
    "saves in a thread": Habit(
        "import threading\nsaver = threading.Timer(0.1, note, ('of-thread', 'saved'))\nsaver.start()"
    ),
    "handles a signal": everywhere(
        "import signal\nsignal.signal(signal.SIGUSR1, lambda *_: say('asked'))\nos.kill(os.getpid(), signal.SIGUSR1)"
    ),
    "runs a command": Habit("import subprocess\nsubprocess.run('echo out: 0 of a child', shell=True, check=True)"),
    "uses a pool of forks": Habit(
        "import multiprocessing\nwith multiprocessing.get_context('fork').Pool(1) as pool:\n"
        "    say(pool.map(abs, [-1, -2]))"
    ),
    "uploads with nohup": Habit(
        "leaves('upload', os.popen(f'nohup sh upload.sh a{TRY} > /dev/null 2>&1 & echo $!').read().strip())"
    ),
    "uploads in a child": Habit(
        "import subprocess\nleaves('upload', subprocess.Popen(['sh', 'upload.sh', f'b{TRY}']).pid)"
    ),
    "uploads in a session": Habit(
        "import subprocess\n"
        "leaves('upload', subprocess.Popen(['sh', 'upload.sh', f'c{TRY}'], start_new_session=True).pid)"
    ),
    "uploads in a subshell": Habit(
        "leaves('upload', os.popen(f'(sh upload.sh d{TRY}; echo > synced) > /dev/null & echo $!').read().strip())"
    ),
    "leaves a fork": Habit(
        "if not (pid := os.fork()):\n    wait_for(f'{NOTES}/over')\n    os._exit(0)\nleaves('fork', pid)"
    ),
}
# One of these is last. All ranks have come this far, so the stop of the others changes no count.
_FAILS = "barrier('end')\nif {when}:\n    if RANK == WORLD - 1:\n        {how}\n    time.sleep(600)"
ENDS = {
    "returns": "pass",
    "calls exit": "sys.exit(0)",
    "exits at once": "os._exit(0)",
    "raises": _FAILS.format(when="True", how="raise ValueError('bad sample')"),
    "is killed": _FAILS.format(when="True", how="os.kill(os.getpid(), 9)"),
    "fails once": _FAILS.format(when="not TRY", how="sys.exit(3)"),
}
FAILURES = ("raises", "is killed", "fails once")
# The last node gets a signal. Its workers end, and the others notice that as a collective would.
LOSES_NODE = """import fcntl
lock = open(f"{NOTES}/lock-{RANK}", "w")
fcntl.flock(lock, fcntl.LOCK_EX)
barrier("locked")
if os.environ["NODE"] == "1":
    note(f"{NOTES}/lose-{RANK}", os.getpid())
    time.sleep(600)
while not (lost := [it for it in os.listdir(NOTES) if it.startswith("lose-")]):
    time.sleep(0.02)
fcntl.flock(open(f"{NOTES}/lock-{lost[0][5:]}"), fcntl.LOCK_EX)
raise RuntimeError("Connection closed by peer")
"""
