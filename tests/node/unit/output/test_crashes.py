"""The last words of a worker that has crashed name the place and the reason."""

import subprocess
import sys

from rdzv.node.output.failure_report import crash_stack, last_words
from rdzv.node.output.kept_lines import plain
from rdzv.node.output.tail import StreamTail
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


def test_an_exception_of_cpp_keeps_the_stack():
    assert "line 9 in load_batch" in last_words_after(UNCAUGHT)


def test_neither_deep_libraries_nor_many_modules_hide_the_line_of_the_script():
    frames = '  File "/site-packages/deep.py", line 1 in call\n' * 40 + '  File "train.py", line 7 in step\n'
    tail = StreamTail()
    tail.feed(f"\r 10%Fatal Python error: Bus error\n\nStack (most recent call first):\n{frames}".encode(), 0.0)
    for piece in (b"\nExtension modules: ", *[b"scipy.module, " * 100] * 20, b"(total: 2000)\n"):
        tail.feed(piece, 0.0)
    stack = crash_stack(last_words(tail.last))
    assert (stack[0], stack[-1]) == ('  File "train.py", line 7 in step', "Fatal Python error: Bus error")
    assert headline(last_words(tail.last)) == stack[-1]


def test_an_exception_with_a_carriage_return_keeps_its_type():
    code = "import sys; sys.stderr.write('\\rloss: 1\\rloss: 2\\n'); raise ValueError('label cat\\r in row 7')"
    printed = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False).stderr
    assert headline(last_words(printed + b"loss: 3\rloss: 4")) == "ValueError: label cat\\r in row 7"
    assert last_words(printed + b"loss: 3\rloss: 4").endswith("row 7\nloss: 4")
    bar, *_, error = map(plain, printed.strip().split(b"\n"))
    assert (bar, error) == ("loss: 2", "ValueError: label cat\\r in row 7")
