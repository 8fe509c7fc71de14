"""The zygote learns a script's imports, and the script does the same as in a new Python. These packages are small
stand-ins. test_learned_packages.py uses real ones."""

import asyncio
import contextlib
import gzip
import json
import signal
import time
import zipfile

import psutil
import pytest

from rdzv.bare.warm.preload.tested import UNTESTED
from rdzv.node.processes.facts import WorkerExited
from tests.support.e2e.learning_node import install, play
from tests.support.e2e.processes_harness import marked, script, until
from tests.support.wire.ctl import Rdzvctl

HAZARDS = {
    "thread": ("import threading, time; threading.Thread(target=time.sleep, args=[99], daemon=True).start()", "thread"),
    "raw_thread": ("import _thread, time; _thread.start_new_thread(time.sleep, (99,))", "starts 1 thread"),
    "file": ("FILE = open(__file__)", "file.py open"),
    "socket": ("import socket; SOCKET = socket.socket()", "keeps a socket open"),
    "child": ("import subprocess; CHILD = subprocess.Popen(['true'])", "starts a child process"),
    "folder": ("import tempfile; FOLDER = tempfile.TemporaryDirectory()", "creates a temporary file or folder"),
    "pid": ("from os import getpid; NAME = f'run-{getpid()}'", "remembers its pid"),
    "lock": ("import multiprocessing; LOCK = multiprocessing.get_context('fork').Lock()", "remembers its pid"),
    "memory": ("import mmap; MEMORY = mmap.mmap(-1, 8)", "creates shared memory"),
    "uuid": ("import uuid; RUN = uuid.uuid4().hex", "makes a random id or seed"),
    "secret": ("import secrets; RUN = secrets.token_hex()", "makes a random id or seed"),
    "draw": ("import random; SEED = random.Random().random()", "makes a random id or seed"),
    "seed": ("import random; random.seed(1)", "the generator of random"),
    "time": ("import time; START = time.time()", "remembers the time"),
    "stamp": ("import time; RUN = time.strftime('run-%H%M%S')", "remembers the time"),
    "now": ("import datetime; RUN = f'{datetime.datetime.now():%H%M%S}'", "remembers the time"),
    "stdout": ("import sys; sys.stdout = open(1, 'w', closefd=False)", "replaces sys.stdout"),
    "write": ("import sys; plain = sys.stderr.write; sys.stderr.write = lambda it: plain(it)", "replaces sys.stdout"),
    "signal": ("import signal; signal.signal(signal.SIGUSR1, print)", "sets a signal handler"),
    "limit": ("import sys; sys.setrecursionlimit(5000)", "changes the recursion limit"),
    "rank": ("import os; print('rank', os.environ['RANK'])", "reads RANK"),
    "copy": ("import os; print('rank', dict(os.environ).get('RANK'))", "reads RANK"),
    "whole_copy": ("import os; ENV = os.environ.copy()", "reads RANK"),
    "lower": ("import os; ENV = {name.lower(): it for name, it in os.environb.items()}", "reads RANK"),
    "log": ("import os\nwith open(os.environ['TMPDIR'] + '.log', 'a') as log: log.write('x')", "tmp.log"),
    "plugin": ("try:\n    import own\nexcept BaseException:\n    pass", "own, which is not an installed package"),
    "crash": ("import os\nif 'zygote.py' in open('/proc/self/cmdline').read(): os._exit(1)", "ends the zygote"),
}


def test_a_hazardous_package_is_left_out_with_only_its_dependents(tmp_path):
    for name, (text, _) in HAZARDS.items():
        install(tmp_path, **{f"bad_{name}": f"import base\n{text}", f"uses_{name}": f"import bad_{name}, after"})
    install(tmp_path, base="", after="", mixed="", mixed__good="", mixed__bad="import bad_pid")
    script(tmp_path / "own.py", [""])

    async def story(node):
        await node.run()
        reasons = await node.learned()
        assert {
            name: reasons.get(f"bad_{name}")
            for name, (_, it) in HAZARDS.items()
            if it not in reasons.get(f"bad_{name}", "")
        } == {}
        assert reasons["uses_pid"] == "it imports bad_pid, which remembers its pid"
        assert (tmp_path / "tmp.log").read_text() == "x"
        assert not list((tmp_path / "tmp").iterdir())
        forked = await node.run(3)
        assert set(forked.ran) == {"mixed/bad.py", *(f"{it}_{name}.py" for it in ("bad", "uses") for name in HAZARDS)}
        assert forked == await node.run(3, fork=False)
        assert (forked.code, forked.stdout) == (0, "rank 3\nrank 3\n")

    play(story, tmp_path, "import mixed.good, mixed.bad, " + ", ".join(f"uses_{name}" for name in HAZARDS))


def test_only_listed_packages_and_their_own_imports_are_learned(tmp_path):
    """yaml stands for a tested package. The others differ from a new import in ways that no guard sees."""
    config = "import glob, os, yaml, vouched; FILES = glob.glob(os.environ['TMPDIR'] + '/step-*')"
    listed = "import importlib, needed\ndef use(name):\n    import late.part\n    return importlib.import_module(name)"
    install(tmp_path, yaml=listed, needed="", late="", late__part="", vouched="", config=config)
    (tmp_path / "site-packages/PyYAML-6.0.dist-info").mkdir()
    install(tmp_path, target="import os, yaml; yaml.use.pid = os.readlink('/proc/self')")

    async def story(node):
        node.supervisor.learn_from_source()
        await node.learned()
        assert (await node.run()).ran == ["config.py", "late/__init__.py", "late/part.py", "target.py"]
        assert await node.learned() == dict.fromkeys(("config", "target"), f"it {UNTESTED}")
        (tmp_path / "tmp/step-1").touch()
        assert ((it := await node.run()).stdout, it.ran) == ("1 True\n", ["config.py", "target.py"])

    text = "import config, yaml; yaml.use('target'); print(len(config.FILES), yaml.use.pid == str(os.getpid()))"
    play(story, tmp_path, text, vouched=("vouched",))


def test_rdzv_is_learned_also_from_a_checkout(tmp_path):
    async def story(node):
        assert (await node.run()).code == 0
        assert await node.learned() == {}

    play(story, tmp_path, "from rdzv import latest_checkpoint")


def test_the_name_of_a_tested_package_is_not_enough(tmp_path):
    install(tmp_path, datasets="", datasets__part="", timm="", trl="", einops="", tyro="")
    for name, installer, source in (
        ("datasets_of_mine-1.0", "pip", None),
        ("timm-1.0", "pip", "dir_info"),
        ("trl-1.0", "uv", "vcs_info"),
        ("einops-1.0", "conda", "dir_info"),
        ("tyro-1.0", "pip", "archive_info"),
    ):
        (info := tmp_path / f"site-packages/{name}.dist-info").mkdir()
        (info / "INSTALLER").write_text(f"{installer}\n")
        if source:
            (info / "direct_url.json").write_text(json.dumps({"url": "file:///source", source: {}}))

    async def story(node):
        await node.run()
        assert await node.learned() == dict.fromkeys(("datasets", "timm", "trl"), f"it {UNTESTED}")
        assert (await node.run()).ran == ["datasets/__init__.py", "datasets/part.py", "timm.py", "trl.py"]

    play(story, tmp_path, "import datasets.part, timm, trl, einops, tyro", vouched=())


@pytest.mark.slow
@pytest.mark.parametrize("question", ["dist.is_initialized() and dist.get_rank()", "dist.group.WORLD"])
def test_a_question_to_the_process_group_reads_the_rank(tmp_path, question):
    install(tmp_path, shards=f"import torch.distributed as dist; ANSWER = {question}")

    async def story(node):
        await node.run()
        assert await node.learned() == {"shards": "it reads RANK, which differs between workers or rounds"}

    play(story, tmp_path, "import shards", ("torch",))


def test_a_package_of_symlinks_is_learned_and_its_edits_count(tmp_path):
    install(tmp_path, linked="", linked__part="VALUE = 1")
    (tmp_path / "site-packages/linked").rename(cache := tmp_path / "cache")
    (tmp_path / "site-packages/linked").mkdir()
    for file in cache.iterdir():
        (tmp_path / "site-packages/linked" / file.name).symlink_to(file)

    async def story(node):
        await node.run()
        assert await node.learned() == {}
        assert ((it := await node.run()).stdout, it.ran) == ("1\n", [])
        (cache / "part.py").write_text("VALUE = 22")
        assert (await node.run()).stdout == "22\n"

    play(story, tmp_path, "import linked.part; print(linked.part.VALUE)")


def test_learned_imports_are_back_at_once_after_a_fall_back(tmp_path):
    install(tmp_path, base="")

    async def story(node):
        await node.run()
        await node.learned()
        for is_on in (True, False):
            node.supervisor.fall_back(is_on=is_on)
            assert (await node.run()).ran == (["base.py"] if is_on else [])

    play(story, tmp_path, "import base", learned_reserves=1)


def test_a_signal_to_every_process_of_a_node_ends_no_zygote_that_has_learned(tmp_path):
    install(tmp_path, base="")

    async def story(node):
        await node.run()
        await node.learned()
        keeper = psutil.Process(node.supervisor.keeper_pid)
        for process in (keeper, *keeper.children(recursive=True)):
            for number in (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGALRM):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(number)
        forked = await node.run()
        assert (forked.code, forked.ran, node.warnings) == (0, [], [])

    play(story, tmp_path, "import base", later=("json",), learned_reserves=1)


EFFECTS = """
import atexit, json, logging, os, random, sys, tempfile, warnings
tempfile.TemporaryDirectory().cleanup()
from atexit import register
import base
register(print, "exit at import")
def later(): register(print, "exit later")
print("hello"); print("to stderr", file=sys.stderr)
log = logging.getLogger("effects"); log.addHandler(logging.StreamHandler()); log.setLevel("INFO")
log.info("logged %d", 1); log.debug("not logged")
warnings.warn("shown", stacklevel=2); warnings.warn("unwanted"); warnings.warn("old", DeprecationWarning)
warnings.filterwarnings("error", "fatal")
os.environ["SET"] = "1"; os.environ.setdefault("DEFAULT", "1")
sys.path.append("/effects")
base.LIMIT = 2
base.log = log
base.Thing.name = lambda self: "patched"
json.dumps = lambda it, plain=json.dumps: plain(it).upper()
MODE, RANDOM = os.environ.get("MODE"), random.Random()
"""
LOOKS = """
import json, logging, warnings, base
def look():
    print(base.LIMIT, base.Thing().name(), json.dumps("a"), sys.path[-1], warnings.filters[0], hasattr(base, "part"))
    print(base.log.name, logging.getLogger("effects").handlers, *map(os.getenv, ("SET", "DEFAULT")))
    print("effects" in sys.modules)
warnings.simplefilter("always", DeprecationWarning); warnings.filterwarnings("ignore", "unwanted")
os.environ["MODE"] = "fa" + "st"
look()
if os.environ["RANK"] == "0":
    import effects
    from base import part
    effects.later(); print(effects.MODE, "base.part" in sys.modules, effects.register)
    with open(os.environ["TMPDIR"] + "/draws", "a") as file: print(effects.RANDOM.random(), file=file)
look()
"""


def test_effects_happen_at_the_import_and_only_in_workers_that_import(tmp_path):
    base = "from logging import root as log\nLIMIT = 1\nclass Thing:\n    def name(self): return 'plain'"
    install(tmp_path, effects=EFFECTS, base=base, base__part="")

    async def story(node):
        await node.run()
        assert await node.learned() == {}
        for rank in (0, 1, 0):
            forked = await node.run(rank)
            assert forked == await node.run(rank, fork=False)
            assert (forked.code, forked.ran) == (0, [])
        assert forked.stdout.endswith("exit later\nexit at import\n")
        assert len(set((tmp_path / "tmp/draws").read_text().split())) == 5

    play(story, tmp_path, LOOKS, learned_reserves=1)


@pytest.mark.parametrize(
    ("package", "edit", "is_learned"),
    [
        ("import os; SEEN = os.getenv('MODE')", "os.environ['MODE'] = 'new'", True),
        ("import os; SEEN = os.getcwd()", "os.chdir('/')", True),
        ("import logging; SEEN = logging.root.hasHandlers()", "import logging; logging.basicConfig()", True),
        ("import sys; SEEN = sys.argv[1:]", "sys.argv.append('--new')", False),
        ("import sys; SEEN = sys.stderr", "sys.stderr = sys.stdout", False),
        ("import base; SEEN = base.MODE", "import base; base.MODE = 2", False),
        ("from json import dumps; SEEN = dumps.__name__", "import json; json.dumps = repr", False),
        ("try:\n    import base; SEEN = 1\nexcept ImportError:\n    SEEN = 0", "sys.modules['base'] = None", False),
    ],
)
def test_what_the_script_sets_before_an_import_counts(tmp_path, package, edit, is_learned):
    install(tmp_path, reads=package, uses="from reads import SEEN; print('once')", base="MODE = 1", other="")
    text = "import other, uses; print(uses.SEEN)"

    async def story(node):
        before = await node.run()
        await node.learned()
        node.write(f"{edit}\n{text}")
        right = await node.run(fork=False)
        assert right != before
        for _ in range(1 if is_learned else 2):
            assert await node.run() == right
            reasons = await node.learned()
        assert (last := await node.run()) == right
        assert last.ran == ([] if is_learned else ["uses.py", "reads.py"])
        assert ("reads" in reasons) != is_learned

    play(story, tmp_path, text)


@pytest.mark.parametrize(("imports", "count"), [("base, names, holds", 1), ("holds, names", 2)])
def test_a_hook_reaches_the_learned_modules_that_hold_its_function(tmp_path, imports, count):
    names = "import base\nif not base: base.begin()\ndef call(): return base.begin()"
    install(tmp_path, base="def begin(): return 1", names=names, holds="from base import begin")
    script(tmp_path / "own.py", ["def begin(stock): return stock() + 1"])

    async def story(node):
        await node.run()
        await node.learned()
        it = await node.run(hooks=("base:begin=own:begin",) * count)
        assert (it.stdout, it.ran) == (f"{1 + count} {1 + count}\n", [])

    play(story, tmp_path, f"import {imports}; print(names.call(), holds.begin())")


def test_a_scripts_wrapper_around_our_hook_is_its_change(tmp_path):
    install(tmp_path, base="def begin(): return 1", holds="from base import begin")
    script(tmp_path / "own.py", ["def begin(stock): return stock() + 1"])
    wraps = "if hasattr(old := base.begin, 'rdzv_hook'): base.begin = functools.wraps(old)(lambda: 10 * old())"

    async def story(node):
        await node.run()
        await node.learned()
        it = await node.run(hooks=("base:begin=own:begin",))
        assert (it.stdout, it.ran) == ("20\n", ["holds.py"])

    play(story, tmp_path, f"import base, functools\n{wraps}\nimport holds; print(holds.begin())")


def test_a_hook_before_the_script_gets_the_preloaded_modules(tmp_path):
    install(tmp_path, base="", user="import base", early="import base\ndef watch(): print('watching')")

    async def story(node):
        await node.run()
        await node.learned()
        forked = await node.run(hooks=("start=early:watch",))
        assert (forked.stdout, forked.ran) == ("watching\nscript\n", [])

    play(story, tmp_path, "import user; print('script')")


def test_an_alias_of_an_import_reads_no_placeholder_of_that_name(tmp_path):
    install(
        tmp_path, base="dist = None", base__comm="", alias="import base.comm as dist", reads="from base import dist"
    )

    async def story(node):
        await node.run()
        await node.learned()
        assert ((it := await node.run()).stdout, it.ran) == ("1\n", ["reads.py"])

    play(story, tmp_path, "import base; base.dist = 1; import alias, reads; print(reads.dist)")


# Like that of setuptools, this finder imports a package when it is asked for another name.
FINDER = """
import sys
class Finder:
    def find_spec(name, *_):
        if name == "alias":
            import provider
sys.meta_path.insert(0, Finder)
"""


def test_a_finder_that_imports_a_hazardous_package_does_not_end_learning(tmp_path):
    install(tmp_path, sitecustomize=FINDER, alias="", provider=HAZARDS["pid"][0], before="", after="")

    async def story(node):
        await node.run()
        assert (await node.learned()).keys() == {"alias", "provider"}
        assert (await node.run()).ran == ["provider.py", "alias.py"]

    play(story, tmp_path, "import before, alias, after")


def test_an_error_of_the_zygote_that_comes_again_ends_learning_by_name(tmp_path):
    breaks = "import sys; sys.addaudithook(lambda _, arguments: arguments[1:] == ('inotify_init1',) and 1 / 0)"
    install(tmp_path, breaks=breaks, first="", second="", first__part="")

    async def story(node):
        await node.run()
        await until(lambda: node.learning and "ended" in node.learning[-1].state, "learning has ended")
        assert "the zygote fails with ZeroDivisionError" in node.learning[-1].state
        assert (await node.run()).code == 0

    play(story, tmp_path, "import first.part, breaks, second")


def test_a_patch_belongs_to_its_author_also_behind_a_standard_name(tmp_path):
    patcher = "import json\nclass Encoder(json.JSONEncoder): pass\njson.JSONEncoder = Encoder"
    install(tmp_path, winsound="import patcher", patcher=patcher, later="")

    async def story(node):
        await node.run()
        await node.learned()
        node.write("import json; plain = json.JSONEncoder; import patcher; print(json.JSONEncoder is plain)")
        assert (forked := await node.run()) == await node.run(fork=False)
        assert (forked.stdout, forked.ran) == ("False\n", [])

    play(story, tmp_path, "import json, winsound, later")


def test_distutils_brings_setuptools_and_its_patches(tmp_path):
    pytest.importorskip("setuptools")
    install(tmp_path, builder="import distutils.core", later="")

    async def story(node):
        await node.run()
        assert await node.learned() == {}
        assert (forked := await node.run()) == await node.run(fork=False)
        assert (forked.code, forked.ran) == (0, [])

    text = "import builder, later; print(builder.distutils.core.Command, 'setuptools' in sys.modules)"
    play(story, tmp_path, text, vouched=("builder", "later", "setuptools"))


def test_edits_and_upgrades_count(tmp_path):
    install(tmp_path, first="VALUE = 1", package="", package__part="VALUE = 1", shadowed="VALUE = 1")
    script(tmp_path / "own.py", ["import package.part", "VALUE = 1"])

    async def story(node):
        await node.run()
        assert await node.learned() == {"own": "it is not an installed package"}
        script(tmp_path / "own.py", ["import package.part", "VALUE = 22"])
        assert ((it := await node.run()).stdout, it.ran) == ("22 1 1 1\n", [])
        for change, expected in (
            (lambda: install(tmp_path, package__part="VALUE = 33"), "22 33 1 1\n"),
            (lambda: install(tmp_path, first="VALUE = 44"), "22 33 44 1\n"),
            (lambda: script(tmp_path / "shadowed.py", ["VALUE = 55"]), "22 33 44 55\n"),
        ):
            change()
            assert (await node.run()).stdout == expected
            await node.learned()
            assert ((it := await node.run()).stdout, it.ran) == (expected, [])

    text = "import own, package, first, shadowed; print(own.VALUE, package.part.VALUE, first.VALUE, shadowed.VALUE)"
    play(story, tmp_path, text, ("first",), learned_reserves=1)


def test_a_spare_reads_its_script_and_runs_none_of_it(tmp_path):
    lazy = "import importlib\ndef __getattr__(name):\n    if name != 'Model': raise AttributeError(name)\n"
    lazy += "    globals()[name] = importlib.import_module('lazy.model').Model\n    return globals()[name]"
    install(tmp_path, lazy=lazy, lazy__model="class Model: pass", reads="import os; MODE = os.getenv('MODE')", late="")
    script(tmp_path / "own.py", ["import os", "os.mkdir(os.environ['TMPDIR'] + '/ran')", "import reads"])

    async def story(node):
        node.supervisor.learn_from_source()
        assert await node.learned() == {}
        assert not (tmp_path / "tmp/ran").exists()
        assert ((it := await node.run()).stdout, it.ran) == ("fast False lazy.model True\n", [])

    text = """os.environ['MODE'] = 'fast'
import own, lazy
def main():
    import late
    print(own.reads.MODE, 'lazy.model' in sys.modules, lazy.Model.__module__, 'lazy.model' in sys.modules)
def never(): import missing
main()"""
    play(story, tmp_path, text)


def test_a_spare_reads_the_module_that_a_starter_runs(tmp_path):
    install(tmp_path, late="")
    script(tmp_path / "own.py", ["def main():", "    import late", "    print(__name__)", "main()"])

    async def story(node):
        node.supervisor.learn_from_source()
        assert await node.learned() == {}
        assert ((it := await node.run()).stdout, it.ran) == ("__main__\n", [])

    play(story, tmp_path, "import runpy\nrunpy.run_module('own', run_name='__main__')")


def test_a_spare_learns_the_modules_of_the_hooks_that_its_script_will_meet(tmp_path):
    install(tmp_path, base="def begin(): return 1", adapter="def begin(stock): return stock() + 1")
    install(tmp_path, unused="raise KeyError")
    hooks = ("base:begin=adapter:begin", "other:begin=unused:begin", "stale_keys")

    async def story(node):
        node.supervisor.learn_from_source(hooks)
        assert await node.learned() == {}
        forked = await node.run(hooks=hooks)
        assert (forked.stdout, forked.ran) == ("2\n", [])

    play(story, tmp_path, "import base; print(base.begin())")


GATED = """
import os, time
if "zygote.py" in open("/proc/self/cmdline").read():
    time.sleep(0.1)  # the head start
    os.mkdir(os.environ["TMPDIR"] + "/begun")
    while not os.path.exists(os.environ["TMPDIR"] + "/go"): time.sleep(0.01)
    {}
"""


@pytest.mark.parametrize(("end", "ran"), [("pass", []), ("os._exit(1)", ["gated.py"]), ("os.getpid()", ["gated.py"])])
def test_a_worker_waits_for_a_zygote_that_is_ahead_unless_it_fails(tmp_path, end, ran):
    install(tmp_path, gated=GATED.format(end))
    began_at = time.monotonic()

    async def story(node):
        node.supervisor.learn_from_source()
        await until((tmp_path / "tmp/begun").exists, "the zygote learns")
        await asyncio.sleep(time.monotonic() - began_at)  # the head start exceeds the start of the first zygote
        running = asyncio.create_task(node.run())
        await until(node.supervisor.alive, "the worker is ordered")
        await node.supervisor.start_helper("gate", ["touch", str(tmp_path / "tmp/go")], node.env())
        forked = await running
        assert (forked.code, forked.ran) == (0, ran)

    play(story, tmp_path, "import gated")


def test_a_worker_starts_without_a_zygote_that_hangs_in_its_lesson(tmp_path):
    install(tmp_path, gated=GATED.format("pass") + "time.sleep(0.1)")

    async def story(node):
        await node.run()
        await until((tmp_path / "tmp/begun").exists, "the zygote learns")
        assert (await node.run()).ran == ["gated.py"]
        (tmp_path / "tmp/go").touch()
        await node.learned()
        assert (await node.run()).ran == []

    play(story, tmp_path, "import gated")


def test_a_preloaded_module_keeps_its_exit_functions_and_its_output(tmp_path):
    opens = "import os, sys; sys.stdout = open(os.environ['TMPDIR'] + '/out', 'w')"
    install(tmp_path, exits="from atexit import register\ndef later(): register(print, 'bye')", opens=opens)

    async def story(node):
        assert (await node.run()).ran == ["opens.py"]
        assert (tmp_path / "tmp/out").read_text() == "hello\nbye\n"
        assert node.warnings == ["--preload opens: it replaces sys.stdout, sys.stderr or sys.stdin"]

    play(story, tmp_path, "import exits, opens; exits.later(); print('hello')", ("logging", "exits", "opens"))


SAVES = """
import atexit, gzip, signal, threading, zipfile, holder
os.chdir(os.environ["TMPDIR"])
class Saver:
    def __del__(self): holder.files[0].write(" destructor")
def late():
    threading.main_thread().join(); holder.files[0].write(" thread")
def save(*_):
    holder.files = [open("plain", "w"), gzip.open("packed", "wt"), zipfile.ZipFile("archive", "w"), Saver()]
    holder.files[0].write("handler"); holder.files[1].write("packed"); holder.files[2].writestr("a", "archived")
    threading.Thread(target=late).start(); atexit.register(holder.files[0].write, " exit")
    sys.exit(3)
signal.signal(signal.SIGTERM, save)
open("ready", "w").close()
while True: threading.Event().wait(0.05)
"""


def test_a_stopped_worker_loses_nothing_by_its_quick_exit(tmp_path):

    install(tmp_path, holder="")

    async def story(node):
        await node.supervisor.spawn("r", [node.forked(0, node.script("saves.py", "import os, sys", SAVES))])
        await until((tmp_path / "tmp/ready").exists, "the worker has its handler")
        await node.supervisor.stop(signal=signal.SIGTERM, grace_s=600, next_round=True)
        assert (await node.fact(WorkerExited)).exit_code == 3

    play(story, tmp_path, "", ("logging", "holder"))
    assert (tmp_path / "tmp/plain").read_text() == "handler thread exit destructor"
    assert gzip.decompress((tmp_path / "tmp/packed").read_bytes()) == b"packed"
    with zipfile.ZipFile(tmp_path / "tmp/archive") as archive:
        assert archive.read("a") == b"archived"


@pytest.mark.parametrize("has_stopped", [False, True])
def test_a_worker_skips_its_teardown_after_an_agreed_stop(tmp_path, has_stopped):
    install(tmp_path, sitecustomize="")  # that of the tests has an exit function, which must run after ours

    async def story(node):
        forked = await node.run()
        assert (forked.code, forked.stdout) == (0, "exit\n" if has_stopped else "exit\nteardown\n")
        assert (tmp_path / "tmp/unclosed").read_text() == "saved"

    text = f"""import atexit, ctypes, rdzv.api.stopping
libc = ctypes.CDLL(None); kept = b"teardown"; ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))
libc.__cxa_atexit(libc.puts, kept, None); atexit.register(print, "exit")
file = open(os.environ["TMPDIR"] + "/unclosed", "w"); file.write("saved")
rdzv.api.stopping._state.stopped = {has_stopped}
rdzv.api.stopping.leave()"""
    play(story, tmp_path, text)


@pytest.mark.parametrize(
    "end",
    [
        "sys.excepthook = lambda *_: sys.exit(7)",
        "sys.excepthook = lambda *_: sys.exit('text')",
        "sys.stdout = open(1, 'w', closefd=False); print('buffered')",
        "import h5py; libc.__cxa_atexit(libc.puts, kept, None); ctypes.pythonapi.Py_IncRef(ctypes.py_object(kept))",
    ],
)
def test_a_failed_worker_ends_like_a_new_python(tmp_path, end):
    install(tmp_path, h5py="")

    async def story(node):
        assert await node.run() == await node.run(fork=False)

    start = "import ctypes; libc = ctypes.CDLL(None); kept = b'saved in C'"
    play(story, tmp_path, f"{start}\n{end}\nraise KeyError")


def test_an_import_that_never_ends_or_only_was_searched_is_not_learned(tmp_path):
    mark = "import os; os.mkdir(os.environ['TMPDIR'] + '/' + os.readlink('/proc/self'))"
    install(tmp_path, trains=f"{mark}\nimport trains.part, base, signal; signal.pause()", trains__part="")
    install(tmp_path, searched=mark, base="")

    async def story(node):
        worker = node.script("worker.py", "import importlib.util; importlib.util.find_spec('searched'); import trains")
        await node.supervisor.spawn("r", [node.forked(0, worker)])
        await until(lambda: any((tmp_path / "tmp").iterdir()), "the worker trains")
        await node.learned()
        await until(lambda: len(marked(node.mark)) == 3, "two zygotes and the worker are left")
        assert len(list((tmp_path / "tmp").iterdir())) == 1

    play(story, tmp_path, "")


TRAINS = """
import os, time, rdzv, slow, sly, threaded
assert sly.PID == os.readlink("/proc/self")
rdzv.progress(1)
print("trains in round", os.environ["RENDEZVOUSD_ROUND"])
time.sleep(3600)
"""


@pytest.mark.smoke
def test_rdzvrun_shows_its_start_and_falls_back_without_a_restart(jobs):
    install(jobs.directory, sly="import os; PID = os.readlink('/proc/self')", threaded=HAZARDS["thread"][0])
    install(jobs.directory, slow="import time; time.sleep(0.06)")
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    worker = [str(script(jobs.directory / "train.py", [TRAINS]))]
    env = {"PYTHONPATH": str(jobs.directory / "site-packages")}
    vouched = {"PET_LEARN_PACKAGES": "sly,threaded"}
    node = jobs.launch("a", options=["--start-method=zygote", "--preload-later="], worker=worker, env=env | vouched)

    def startup(learning, number):
        found = json.loads(rdzvctl.run("startup", "job", "-o", "json").out or "[]")
        done = [it for it in found if it["round"] == number and None not in (it["imports_s"], it["first_step_s"])]
        return next((it for it in done if it["learning"].startswith(learning)), None)

    jobs.until(
        lambda: startup("learned", 1) and "it starts 1 thread(s)" in rdzvctl.run("startup").out, "it has learned"
    )
    assert "rdzvrun --learn-packages=slow would save" in rdzvctl.run("startup").out
    assert rdzvctl.run("restart", "job", "--yes").code == 0
    last = jobs.until(lambda: startup("ended, because workers failed", 3), "it has fallen back")
    assert [name for name, value in last.items() if value is None] == ["compile_s"]
    node.prints("they now start without them")
    assert "failed early with AssertionError" in node.text()
    assert sum("they now start without them" in line for line in node.lines()) == 1
    assert "trains in round 2" not in node.text()
    assert jobs.job().watermark.restarts_used == 0
