"""The daemon's log: one event on each line, as text for people or as JSON for machines.

Facts are not part of the message: `log.info("round formed", extra={"run_id": run_id, "round": 3})`.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections.abc import Callable
from typing import TextIO

from rendezvousd.common.text import one_line

KIND_MAX = 30  # characters of a text by which lines are of one kind; gRPC's texts have their values in them
KINDS_MAX = 100
LIBRARIES = ("grpc._cython.cygrpc", "asyncio", "aiohttp.server")
# Attributes of every record. All others were given as `extra`.
_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


def setup(level: str, log_format: str, stream: TextIO | None = None) -> None:
    """Send the log to `stream` (default: stderr). `level`: debug, info, warning or error; `log_format`: text or json.

    Libraries (asyncio, grpc) log warnings and errors only, whatever the level. A second call replaces the first.
    """
    handler = logging.StreamHandler(sys.stderr if stream is None else stream)
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    root = logging.getLogger()
    for old in [old for old in root.handlers if isinstance(old.formatter, JsonFormatter | TextFormatter)]:
        root.removeHandler(old)
    root.addHandler(handler)
    ours = getattr(logging, level.upper())
    root.setLevel(max(ours, logging.WARNING))
    logging.getLogger("rendezvousd").setLevel(ours)
    for name in LIBRARIES:  # clients can cause their errors
        library = logging.getLogger(name)
        library.filters = [LineLimit()]


class LineLimit(logging.Filter):
    """Lets a logger write a few lines of each kind a second, and adds the number of lines that were left out to the
    next one. For lines that a client can cause as often as it likes."""

    def __init__(self, lines: int = 1, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._lines = lines
        self._clock = clock
        # by text without its values: when the second began, lines since then, and how many of them were left out
        self._seconds: dict[str, tuple[float, int, int]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.INFO:
            return True
        kind, now = str(record.msg)[:KIND_MAX], self._clock()
        began_at, lines, left_out = self._seconds.get(kind, (now, 0, 0))
        if now >= began_at + 1:
            began_at, lines = now, 0
        passes = lines < self._lines
        if len(self._seconds) >= KINDS_MAX:
            self._seconds.clear()
        self._seconds[kind] = began_at, lines + 1, 0 if passes else left_out + 1
        if passes and left_out:
            record.left_out = left_out
        return passes


class TextFormatter(logging.Formatter):
    """`2026-11-30T12:00:00.123Z info engine: round formed run_id=a round=3`. A traceback follows, indented."""

    def format(self, record: logging.LogRecord) -> str:
        facts = "".join(f" {name}={_word(value)}" for name, value in _facts(record).items())
        name = record.name.removeprefix("rendezvousd.")
        line = f"{_timestamp(record)} {record.levelname.lower()} {name}: {one_line(record.getMessage())}{facts}"
        trace = _traceback(self, record)
        return line + "".join(f"\n    {row}" for row in trace.splitlines())


class JsonFormatter(logging.Formatter):
    """One object on each line: time, level, logger, event, the facts, and `traceback` if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        event = {
            "time": _timestamp(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": record.getMessage(),
        }
        # A fact must not replace one of these fields.
        found = {**_facts(record), **event}
        line = {name: found[name] for name in (*event, *(name for name in found if name not in event))}
        trace = _traceback(self, record)
        if trace:
            line["traceback"] = trace
        return json.dumps(line, default=str)


def _facts(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD}


def _timestamp(record: logging.LogRecord) -> str:
    """Return the time in UTC with milliseconds, because logs of many hosts are read together."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(record.created))}.{int(record.msecs):03d}Z"


def _traceback(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    parts = [formatter.formatException(record.exc_info)] if record.exc_info else []
    if record.stack_info:
        parts.append(record.stack_info)
    return "\n".join(parts)


def _word(value: object) -> str:
    """Return a fact as one word, in quotes if it is empty or has spaces or quotes."""
    text = str(value)
    if text and text.isprintable() and not any(c in " \"'=" for c in text):
        return text
    return json.dumps(text, ensure_ascii=not text.isprintable())
