"""A worker that writes output in one of several ways. It imports no torch, so it starts in milliseconds.

    speaker.py torrent LINES    writes LINES numbered lines to stdout; a write may end within a line
    speaker.py streams          writes the kinds of its streams to a file, as one line of JSON
    speaker.py both             writes a line to each stream
    speaker.py dies             rank 1 is killed in the middle of a line; the others wait
    speaker.py raises           rank 1 raises an exception without `record`; the others wait
    speaker.py loses            rank 1 raises an exception; the others fail like a broken collective when they must stop
    speaker.py attempts         writes to both streams; in the first round rank 1 then exits with 3 and an error file
    speaker.py signals          appends every signal to $HARNESS_DIR/progress.jsonl; ends with the order `finish`, or
                                after any signal but SIGUSR1

Before it ends or waits, it creates $HARNESS_DIR/written-RANK.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
import time
from pathlib import Path

HARNESS_DIR = Path(os.environ["HARNESS_DIR"])
RANK = os.environ["RANK"]
PIECE = 7000  # bytes of a write; no line is this long, and pipes split writes of over 4096 bytes anywhere
POLL_S = 0.02


def have_written(*ranks: str) -> bool:
    return all((HARNESS_DIR / f"written-{rank}").exists() for rank in ranks)


def wait_for_the_end() -> None:
    (HARNESS_DIR / f"written-{RANK}").touch()
    while True:
        signal.pause()


def torrent(lines: int) -> None:
    rest = memoryview(b"".join(b"%s %d %s\n" % (RANK.encode(), i, b"x" * (i % 150)) for i in range(lines)))
    while rest:
        rest = rest[os.write(1, rest[:PIECE]) :]


def streams() -> None:
    found = {name: os.isatty(fd) for fd, name in enumerate(("stdin", "stdout", "stderr"))}
    where = [os.readlink(f"/proc/self/fd/{fd}") for fd in (0, 1, 2)]
    more = {"where": where, "columns": os.environ.get("COLUMNS"), "forked": gc.get_freeze_count() > 0}
    (HARNESS_DIR / f"streams-{RANK}").write_text(json.dumps(found | more))


def both() -> None:
    print(f"out of {RANK}")
    print(f"err of {RANK}", file=sys.stderr)


def dies() -> None:
    both()
    while RANK == "1":
        if have_written("0"):
            os.write(1, b"a whole line\nand a half")
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(POLL_S)
    wait_for_the_end()


def raises() -> None:
    if RANK == "1":
        sys.stdout.write("a line without end")
        raise LookupError("no such shard")
    wait_for_the_end()


def loses() -> None:
    def lose(number: int, frame: object) -> None:
        raise RuntimeError("[gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.2]:4711")

    while RANK == "1":
        if have_written("0"):
            raise LookupError("no such shard")
        time.sleep(POLL_S)
    signal.signal(signal.SIGTERM, lose)
    wait_for_the_end()


def attempts() -> None:
    first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    print(f"an apple from {RANK}\na pear from {RANK}, attempt {0 if first else 1}")
    print(f"err of {RANK}", file=sys.stderr)
    if not first:
        return
    while RANK == "1":
        if have_written("0"):
            report = {
                "message": {"message": "on request", "extraInfo": {"py_callstack": "on request", "timestamp": "1"}}
            }
            Path(os.environ["TORCHELASTIC_ERROR_FILE"]).write_text(json.dumps(report))
            sys.exit(3)
        time.sleep(POLL_S)
    wait_for_the_end()


def signals() -> None:
    got: list[str] = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda n, _: got.append(signal.Signals(n).name))
    hidden = HARNESS_DIR / f".written-{RANK}"
    hidden.write_text(str(os.getpid()))
    hidden.rename(HARNESS_DIR / f"written-{RANK}")
    reported = 0
    while not (HARNESS_DIR / "orders" / "finish").exists():
        time.sleep(POLL_S)
        for name in got[reported:]:
            reported += 1
            with (HARNESS_DIR / "progress.jsonl").open("ab", buffering=0) as file:
                line = {"event": "signal", "rank": int(RANK), "name": name}
                file.write(json.dumps(line).encode() + b"\n")
            if name != "SIGUSR1":
                return


def main() -> None:
    what, *arguments = sys.argv[1:]
    if what == "torrent":
        torrent(int(arguments[0]))
    else:
        {f.__name__: f for f in (streams, both, dies, raises, loses, attempts, signals)}[what]()
    (HARNESS_DIR / f"written-{RANK}").touch()


if __name__ == "__main__":
    main()
