"""Copy stdin to stdout, and to the file in the argument unless that is empty. It imports no other module of ours.

It outlives the launcher, for processes that a script has left in the background. They would die at their next line if
their pipe had no reader, so it reads on when it cannot write, and ignores the signals of a terminal.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys


def main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
    os.set_blocking(0, True)
    targets = [1]
    with contextlib.suppress(OSError):
        targets.append(os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND))
    with contextlib.suppress(OSError):  # a pseudo-terminal ends with an error
        while data := os.read(0, 1 << 16):
            for fd in targets:
                with contextlib.suppress(OSError), open(fd, "wb", closefd=False) as file:
                    file.write(data)


if __name__ == "__main__":
    main()
