"""The loggers whose debug lines `rdzvrun --log-level=debug` prints, in the launcher and in its workers.

The lines bypass the handlers of `logging`, which belong to the script. A handler of ours would also turn off the one
with which Python prints warnings by default. A script gets the lines by setting a level on the logger `rdzv`.
"""

import contextlib
import logging
import os
import traceback
from collections.abc import Callable

VARIABLE = "RENDEZVOUSD_WORKER_DEBUG"  # private; the launcher sets it for its workers
PREFIX = "rdzv: debug: "  # of a worker's lines

_package_log = logging.getLogger("rdzv")
_loggers: set[logging.Logger] = set()


def _write_to_stderr(text: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, f"{PREFIX}{text}\n".encode(errors="backslashreplace"))


_write: Callable[[str], None] | None = _write_to_stderr if os.environ.get(VARIABLE) else None


def get_logger(name: str) -> logging.Logger:
    """Return a logger below `rdzv`. The level of the root logger does not turn its debug lines on."""
    logger = logging.getLogger(name)
    logger.addFilter(_reaches_handlers)
    _loggers.add(logger)
    if _write is not None:
        logger.setLevel(logging.DEBUG)
    return logger


def detail(text: str) -> None:
    """Log a line of the launcher that only `--log-level=debug` prints."""
    get_logger("rdzv.node").debug("rdzv: %s", text)


def turn_on(write: Callable[[str], None]) -> None:
    """Pass each debug line of this process to `write`, in the thread that logs it."""
    global _write
    _write = write
    for logger in _loggers:
        logger.setLevel(logging.DEBUG)


def _line(record: logging.LogRecord) -> str:
    """Return one line. The launcher would take a traceback for the failure of the worker."""
    text = record.getMessage().removeprefix("rdzv: ")
    if record.exc_info:
        _, error, trace = record.exc_info
        places = " > ".join(f"{frame.filename}:{frame.lineno}" for frame in traceback.extract_tb(trace))
        text += f": {error!r} at {places}"
    return " ".join(text.split())


def _reaches_handlers(record: logging.LogRecord) -> bool:
    is_debug = record.levelno <= logging.DEBUG
    if _write is None:
        return not is_debug or bool(_package_log.level or logging.getLogger(record.name).level)
    if is_debug:
        with contextlib.suppress(Exception):  # as in a handler, a faulty line must not end the training
            _write(_line(record))
    # The level of the record's own logger is ours now, so that of its parent decides.
    return _package_log.isEnabledFor(record.levelno) and (not is_debug or bool(_package_log.level))
