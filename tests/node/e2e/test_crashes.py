"""A worker that crashes in C code leaves its Python stack, without an option."""

import signal

import pytest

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
