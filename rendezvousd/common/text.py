"""Texts of any size, cut to what a message may carry, to the line that matters, or to the first few. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby

TRACEBACK = "Traceback (most recent call last)"
RANGES_MAX = 6
NAMES_MAX = 3  # in one line, before "and N more"
_UNINDENTED = re.compile(r"\n(?=\S)")
_CUT = re.compile(r"\.\.\. \[(\d{1,18}) bytes cut\] \.\.\.\n")
_ERROR = re.compile(r"(?i)error|exception|fail|fatal|abort|panic|assert|cannot|denied|not found|no such|out of memory")
_CUT_LINE = re.compile(rb"\n" + _CUT.pattern.encode())


def cut(text: str, bytes_max: int) -> str:
    """Return `text` as clean UTF-8 of about `bytes_max` bytes. A longer text keeps a third from its beginning and two
    thirds from its end, because the end of a traceback matters most. A note says how much is missing between them."""
    data = text.replace("\0", "\\0").encode("utf-8", "backslashreplace")
    if len(data) <= bytes_max:
        return data.decode()
    begin = bytes_max // 3
    end = begin + len(data) - bytes_max
    missing = end - begin + sum(int(note[1]) - len(note[0]) for note in _CUT_LINE.finditer(data, begin, end))
    head = data[:begin].decode("utf-8", "ignore")
    tail = data[end:].decode("utf-8", "ignore")
    return head + cut_note(missing) + tail


def cut_note(missing_bytes: int) -> str:
    """Return the line that stands for the middle of a text, with the line ends around it."""
    return f"\n... [{missing_bytes} bytes cut] ...\n"


def was_cut(text: str) -> bool:
    return _CUT.search(text) is not None


def with_indented_notes(stack: str) -> str:
    """Return a stack that was cut, in which `exception_at` takes no note and no rest of a line for the exception."""
    return _CUT.sub(r"  \g<0>  ", stack)


def exception_at(text: str) -> int | None:
    """Return where the line with the type of the last exception begins. None: the text has no traceback."""
    start = text.rfind(TRACEBACK)
    found = _UNINDENTED.search(text, start) if start >= 0 else None
    return None if found is None else found.end()


def headline(text: str) -> str:
    """Return the one line that describes a failure best: its exception, or else the last line."""
    at = exception_at(text)
    return (text.rstrip().rpartition("\n")[2] if at is None else text[at:].partition("\n")[0]).strip()


def error_line(text: str) -> str:
    """Return the headline of a failure if it is an error. Empty: it may be any output, such as the last loss."""
    if exception_at(text) is not None:
        return headline(text)
    if text.count("\n") == 2 and was_cut(text):  # release 0.13 has stored a long line like this
        return text.partition("\n")[0] + " ..."
    return line if _ERROR.search(line := headline(text)) else ""


def only_error(text: str, chars_max: int) -> str:
    """Return a short text that has the beginning of the `error_line` of this one."""
    line = error_line(text)
    line = line if len(line) <= chars_max else f"{line[:chars_max]} ..."
    return line if error_line(line) == line else f"{TRACEBACK}:\n{line}"


def listed(names: Sequence[str], limit: int = NAMES_MAX, *, total: int | None = None, separator: str = ", ") -> str:
    """Return "a, b, c and 5 more". `total`: their number, if `names` has only the first ones of a large job."""
    more = (len(names) if total is None else total) - limit
    return separator.join(names[:limit]) + (f" and {more} more" if more > 0 else "")


def ranges(ranks: list[int]) -> str:
    """Return "0, 2-7" for sorted ranks."""
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ranks), lambda pair: pair[1] - pair[0])]
    texts = [str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs[:RANGES_MAX]]
    return listed(texts, len(texts), total=len(texts) + sum(map(len, runs[RANGES_MAX:])))


def first_few(texts: Sequence[str], rest: str, limit: int = NAMES_MAX, *, total: int | None = None) -> list[str]:
    """Return the first texts, and one like "5 more sit out" for the others, whose end is `rest`."""
    more = (len(texts) if total is None else total) - limit
    return [*texts[:limit], *([f"{more} more {rest}"] if more > 0 else [])]


def one_line(text: str) -> str:
    """Escape line breaks and control characters. A text from the network or from a user must not control a terminal,
    nor look like a line of its own."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def size_text(count: float) -> str:
    """Return a number of bytes for people."""
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.1f} MB"


def snapshots(in_memory: int, in_folder: int) -> str:
    """Return the steps to which the death of a worker, and of a host, would take a sharded model back."""
    memory, folder = (f"step {it}" if it else "none" for it in (in_memory, in_folder))
    return f"{memory} in memory, {folder} in storage"


def upper_bound(*, has_steps: bool) -> str:
    """Return why the goodput of a job is an upper bound, and what makes it exact."""
    if has_steps:
        return (
            "The goodput is an upper bound: the steps have no numbers, so those that a restart repeats count as "
            "training. rdzv.progress(step=...) or a group in --progress=output:REGEX gives them numbers."
        )
    return (
        "The goodput is an upper bound: no step has ended, so training may include set-up, checkpoints and hangs. "
        "If the program has no optimizer of torch, give --progress=output:REGEX."
    )
