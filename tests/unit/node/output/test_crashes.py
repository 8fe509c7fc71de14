"""The last words of a worker that has crashed name the place and the reason."""

import subprocess
import sys

from rdzv.node.output.failure_report import last_words
from rendezvousd.common.text import headline

CRASHING = """
import faulthandler, os, resource, sys, threading, msgspec
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
faulthandler.enable()
for _ in range(10):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
def load_batch():
    print(sys.argv[1], file=sys.stderr, flush=True)
    os.abort()
load_batch()
"""
UNCAUGHT = "terminate called after throwing an instance of 'c10::Error'\n  what():  CUDA error: launch failure\n"


def last_words_after(line):
    return last_words(subprocess.run([sys.executable, "-c", CRASHING, line], capture_output=True, check=False).stderr)


def test_a_crash_ends_with_its_own_thread_and_keeps_the_lines_before_it():
    assert last_words_after("free(): invalid pointer").splitlines() == [
        "free(): invalid pointer",
        '  File "<string>", line 10 in <module>',
        '  File "<string>", line 9 in load_batch',
        "Fatal Python error: Aborted",
    ]


def test_an_exception_of_cpp_is_the_reason_of_its_abort():
    assert headline(last_words_after(UNCAUGHT)) == "what():  CUDA error: launch failure"
