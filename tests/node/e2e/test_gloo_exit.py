"""A worker that ends while a thread of gloo is at work exits with its own code."""

import pytest

from tests.support.e2e.speaking import out_of, start
from tests.support.e2e.torch_version import TORCH

# The callback stands in for the release of a collective's tensors on a busy host: it runs in gloo's thread after the
# script has ended, and needs the GIL.
ENDS_EARLY = """
import atexit, sys, threading, time, torch, torch.distributed as dist

has_begun = threading.Event()
is_exiting = threading.Event()
atexit.register(is_exiting.set)

def release(_):
    has_begun.set()
    while not is_exiting.is_set():
        pass
    until = time.thread_time() + 0.05
    while time.thread_time() < until:
        pass
    print("released in the main thread:", threading.current_thread() is threading.main_thread())

dist.init_process_group("gloo")
store = dist.distributed_c10d._get_default_store()
if dist.get_rank() == 0:
    dist.all_reduce(torch.ones(1), async_op=True).get_future().then(release)
    store.set("has_callback", "")
    has_begun.wait()
    sys.exit(int(sys.argv[1]))
store.get("has_callback")
dist.all_reduce(torch.ones(1))
"""

REPLACES_FUNCTIONS = """
import builtins, os, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
torch.unclosed = open(sys.argv[1] + os.environ["RANK"], "w")
torch.unclosed.write("kept")
builtins.open = os.open = os.listdir = time.sleep = None
"""


def run(jobs, source, *arguments, zygote):
    script = jobs.directory / "train.py"
    script.write_text(source)
    without_the_tests_own_wait = {"PYTHONPATH": ""}
    launcher = start(jobs, "--nproc-per-node=2", str(script), *arguments, zygote=zygote, env=without_the_tests_own_wait)
    return launcher.ends(), out_of(launcher.log).read_text()


@pytest.mark.skipif(TORCH < (2, 11), reason="this torch does not name its threads")
@pytest.mark.parametrize(("zygote", "code"), [(True, 0), (False, 3)])
def test_the_exit_waits_for_a_busy_thread(jobs, zygote, code):
    exit_code, output = run(jobs, ENDS_EARLY, str(code), zygote=zygote)
    assert exit_code == code
    assert "released in the main thread: False" in output


def test_a_script_may_replace_the_functions_that_the_wait_needs(jobs):
    exit_code, _ = run(jobs, REPLACES_FUNCTIONS, str(jobs.directory / "result-"), zygote=True)
    assert exit_code == 0
    assert (jobs.directory / "result-0").read_text() == "kept"
    assert "gloo_threads" not in jobs.launchers[0].text()
