"""Python stacks as the protocol has them: "load (/home/me/data.py:12)", with the innermost frame first. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from itertools import takewhile

from rendezvousd.common.model import LIBRARIES, short_frame
from rendezvousd.common.text import TRACEBACK

FRAMES_MAX = 12
NAME_CHARS = 60
PATH_CHARS = 140

_RAISED_AT = re.compile(r'File "([^"\n]*)", line (\d+), in (\S+)')
# NCCL's watchdog prints where the collective was called, if the Flight Recorder is on.
_RECORDED = "Stack trace of the failed collective:"
_RECORDED_AT = re.compile(r"^#\d+ (\S+) from (.*):(\d+)$", re.MULTILINE)
# Frames that say nothing about a place: Python's own modules, and the wrappers of calls.
_PLUMBING = re.compile(r"/lib/python3[\d.]*/(?!site-|dist-)|<frozen |^(\w*wrap\w*|decorate\w*|_call_impl|inner) ")


def frame(name: str, file: str, line: object) -> str:
    """Return a frame as text. Of a long path the end is kept.

    py-spy 0.4.4 prints `Class.method`, while 0.4.2 and faulthandler print `method`. Frames are matched by name and
    compared between ranks, so all get the short name.
    """
    name = name.rpartition(".")[2]
    return f"{name[:NAME_CHARS]} ({file if len(file) <= PATH_CHARS else '...' + file[-PATH_CHARS:]}:{line})"


def function_of(text: str) -> str:
    return text.partition(" (")[0]


def is_own(text: str) -> bool:
    """Return whether this frame is in the user's own code."""
    return not any(path in text for path in LIBRARIES)


def innermost(frames: list[str]) -> tuple[str, ...]:
    """Return the first frames, and the first one of the user's own code, however deep the libraries are."""
    own = next((at for at, text in enumerate(frames) if is_own(text)), 0)
    return (*frames[:FRAMES_MAX], *([frames[own]] if own >= FRAMES_MAX else []))


def differing_frames(stacks: Collection[tuple[str, ...]]) -> dict[tuple[str, ...], tuple[str, ...]]:
    """Return what distinguishes each of these stacks, which share their innermost line of the user's own code.

    That is its first frame below that line that not all have, and its innermost one. Other functions are preferred
    to other lines of one function.
    """
    inner = {stack: list(takewhile(lambda text: not is_own(text), stack)) for stack in stacks}
    counts = Counter(key for frames in inner.values() for key in {*frames, *map(_without_line, frames)})
    found: dict[tuple[str, ...], tuple[str, ...]] = {}
    for stack, frames in inner.items():
        telling = [text for text in frames if not _PLUMBING.search(text)]
        odd = [text for text in telling if counts[_without_line(text)] < len(stacks)]
        odd = odd or [text for text in telling if counts[text] < len(stacks)]
        found[stack] = tuple(dict.fromkeys(map(short_frame, (*odd[-1:], *odd[:1]))))
    return found


def _without_line(text: str) -> str:
    return text.rpartition(":")[0]


def without_ours(frames: Iterable[str]) -> list[str]:
    """Leave out the frames of the zygote, which runs the script."""
    return [text for text in frames if "/rdzv/bare/" not in text]


def raised_in(text: str) -> tuple[str, ...]:
    """Return the stack of the first exception of a chain. The later ones come from its handlers. Empty: none."""
    first = text.partition(TRACEBACK)[2].partition(TRACEBACK)[0]
    return innermost(without_ours(frame(name, file, line) for file, line, name in reversed(_RAISED_AT.findall(first))))


def recorded_in(text: str) -> tuple[str, ...]:
    """Return the stack of the first collective that NCCL's watchdog names in this output. Empty: none."""
    first = text.partition(_RECORDED)[2].partition(_RECORDED)[0]
    return innermost(without_ours(frame(name, file, line) for name, file, line in _RECORDED_AT.findall(first)))
