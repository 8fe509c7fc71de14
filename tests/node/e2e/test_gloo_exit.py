"""A worker that ends while a thread of gloo is at work exits with its own code."""

import pytest

from tests.support.e2e.speaking import out_of, start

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

LEAVES_A_COLLECTIVE = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
if dist.get_rank() == 0:
    dist.all_reduce(torch.ones(1), async_op=True)
    from rdzv.bare import gloo_threads
    pauses = []
    gloo_threads.sleep = lambda seconds: pauses.append(time.sleep(seconds))
    gloo_threads.wait_until_idle()
    print("has given up:", len(pauses) == gloo_threads._LOOKS_MAX)
    os._exit(3)
time.sleep(600)
"""


def run(jobs, source, *arguments, zygote):
    script = jobs.directory / "train.py"
    script.write_text(source)
    without_the_tests_own_wait = {"PYTHONPATH": ""}
    launcher = start(jobs, "--nproc-per-node=2", str(script), *arguments, zygote=zygote, env=without_the_tests_own_wait)
    return launcher.ends(), out_of(launcher.log).read_text()


@pytest.mark.parametrize(("zygote", "code"), [(True, 0), (False, 3)])
def test_the_exit_waits_for_a_busy_thread(jobs, zygote, code):
    exit_code, output = run(jobs, ENDS_EARLY, str(code), zygote=zygote)
    assert exit_code == code
    assert "released in the main thread: False" in output


def test_the_exit_does_not_wait_for_a_collective_that_hangs(jobs):
    exit_code, output = run(jobs, LEAVES_A_COLLECTIVE, zygote=False)
    assert exit_code == 3
    assert "has given up: False" in output
