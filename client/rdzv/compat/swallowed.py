"""Log the errors that a process catches and does not report. `rdzvrun --log-level=debug` prints them."""

import contextlib
import logging
import sys
import traceback
from types import TracebackType

from rdzv.compat.debug_log import get_logger

log = get_logger("rdzv.swallowed")
_package_log = logging.getLogger("rdzv")


class suppress:  # noqa: N801  it replaces contextlib.suppress
    """Ignore the given exceptions in a `with` block, and log each one with its place."""

    def __init__(self, *kinds: type[BaseException]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if kind is None or not issubclass(kind, self._kinds):
            return False
        _log(error)
        return True


def log_swallowed() -> None:
    """Log the exception that the calling `except` block handles, with its place."""
    _log(sys.exc_info()[1])


def _log(error: BaseException | None) -> None:
    # Some errors are expected in each step. A script that sets the root logger to DEBUG has not asked for those.
    is_asked_for = log.level or _package_log.level
    if error is None or not is_asked_for or not log.isEnabledFor(logging.DEBUG):
        return
    with contextlib.suppress(Exception):  # the script's handlers and filters may raise
        places = [f"{frame.f_code.co_filename}:{line}" for frame, line in traceback.walk_tb(error.__traceback__)]
        origin = f" (raised at {places[-1]})" if len(places) > 1 else ""
        # The record gets only text. A handler may keep it, and the error's frames refer to tensors.
        text = "".join(traceback.format_exception_only(error)).strip()
        log.debug("rdzv: ignored at %s%s: %s", places[0], origin, text)
