"""A worker that crashes in C code leaves its Python stack, without an option."""

import os
import signal

import pytest

from rdzv.bare import proc_tree
from tests.support.e2e.speaking import start

pytestmark = pytest.mark.torch(False)

CRASHES = """
import resource, signal, sys, threading
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
before = signal.signal(signal.SIGFPE, lambda *_: print("handled", file=sys.stderr))
signal.raise_signal(signal.SIGFPE)
signal.signal(signal.SIGFPE, before)
def decode():
    signal.raise_signal(getattr(signal, sys.argv[1]))
threading.Thread(target=decode).start()
"""


@pytest.mark.parametrize(("name", "zygote"), [("SIGSEGV", True), ("SIGBUS", False), ("SIGABRT", False)])
def test_the_cause_has_the_stack_of_the_thread_and_the_scripts_handler_works(jobs, name, zygote):
    (script := jobs.directory / "train.py").write_text(CRASHES)
    launcher = start(jobs, str(script), name, zygote=zygote, env={"OMP_NUM_THREADS": "1"})
    assert launcher.ends() == 128 + getattr(signal, name)
    assert launcher.summary()[-2].endswith('train.py", line 8 in decode')
    assert "handled\n" in launcher.text()
    assert "<module>" not in launcher.text()


FILLS_GPU = """
import os, pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
(folder / os.environ["RANK"]).symlink_to(str(os.getpid()))
while os.environ["RANK"] == "1" or not (folder / "1").is_symlink():
    time.sleep(0.05)
users = "".join(f"Process {pid} has 21.40 GiB memory in use. " for pid in (sys.argv[2], os.readlink(folder / "1")))
raise RuntimeError(f"CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of 79.15 GiB. {users}")
"""


def test_a_full_gpu_names_our_ranks_and_other_programs(jobs):
    (script := jobs.directory / "train.py").write_text(FILLS_GPU)
    launcher = start(jobs, "--nproc-per-node=2", str(script), str(jobs.directory), str(os.getpid()))
    assert launcher.ends() == 1
    other = f"{proc_tree.name(os.getpid())} (pid {os.getpid()})"
    assert f"rank 0 on host is full, and on it rank 1 has 21.40 GiB, {other} has 21.40 GiB" in launcher.text()
    assert "map_location" in launcher.text()


READS_EARLY = """
import os, sys, time
if os.environ["RANK"] == "0":
    time.sleep(1000)
try:
    open(sys.argv[1])
finally:
    if sys.argv[2] == "appears":
        open(sys.argv[1], "w").close()
"""


@pytest.mark.parametrize("file", ["appears", "stays away"])
def test_a_job_of_one_node_gets_the_hint_about_a_barrier(jobs, file):
    (script := jobs.directory / "train.py").write_text(READS_EARLY)
    launcher = start(jobs, "--nproc-per-node=2", str(script), str(jobs.directory / "vocabulary.json"), file)
    assert launcher.ends() == 1
    assert ("vocabulary.json, which exists now" in launcher.text()) == (file == "appears")
