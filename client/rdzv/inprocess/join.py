"""The worker's side of `rdzv.join()`: its link to the launcher that `rdzv.inprocess.joining` has started."""

from __future__ import annotations

import os
import subprocess
import threading
import time
import traceback
from typing import TYPE_CHECKING, NoReturn

from rdzv.api.links.rounds_link import AGAIN_S, ROUND_UID, LauncherLink
from rdzv.inprocess import rounds

if TYPE_CHECKING:
    from collections.abc import Callable

REPORT_S = 10.0  # for the last report; it takes some milliseconds if the daemon answers
REASON_MAX = 200  # characters; the whole error is on the stderr of this process
_LOST = "the process that connects this one to the daemon has died"


def leave_last_job() -> None:
    """Make this process leave and forget its last job. Raises RuntimeError if a launcher has started it."""
    link = rounds.present_link()
    if isinstance(link, JoinedLink):
        if not link.has_left:  # a notebook keeps the loop of a cell that has failed
            link.drop_out("its process joins again")
        link.restore_variables()
    if ROUND_UID in os.environ or "TORCHELASTIC_RUN_ID" in os.environ:
        raise RuntimeError("a launcher has started this process, and joins the job for it: leave out rdzv.join()")


class JoinedLink(LauncherLink):
    """The socket to the process that is the launcher of this one. Neither ends with the other."""

    def __init__(
        self, fd: int, launcher: subprocess.Popen[bytes], end: Callable[[], object], tidy: Callable[[], None]
    ) -> None:
        self._launcher = launcher
        self._launcher_ended = threading.Event()
        self._before = dict(os.environ)
        self._set: set[str] = set()
        self.has_left = False
        super().__init__(fd, end, tidy)

    def finish(self) -> None:
        super().finish()
        self._wait_for_launcher()

    def drop_out(self, why: str) -> None:
        super().drop_out(why)
        self._wait_for_launcher()

    def _wait_for_launcher(self) -> None:
        """Wait until the daemon knows that this process has left. In a container, its end would end the launcher."""
        self.has_left = True
        self._launcher_ended.wait(REPORT_S)

    def script_failed(self, error: BaseException) -> None:
        text = "its script has ended"
        if not isinstance(error, SystemExit):
            text = traceback.format_exception_only(error)[-1].strip().partition("\n")[0]
        self.drop_out(text if len(text) <= REASON_MAX else f"{text[:REASON_MAX]}...")

    def restore_variables(self) -> None:
        """Give variables that a round has set the values from before the job."""
        for name in self._set:
            os.environ.pop(name, None)
            if name in self._before:
                os.environ[name] = self._before[name]

    def _set_variables(self, new: dict[str, str], old: list[str]) -> None:
        self._set.update(new, old)
        super()._set_variables(new, old)

    def _raise_end(self, why: str) -> NoReturn:
        self.has_left = True
        raise RuntimeError(why)

    def _launcher_died(self) -> None:
        with self._news:
            if self._next is None or self._next["do"] != "end":
                self._next = {"do": "end", "text": _LOST}
            self.broken.set()
            self._news.notify_all()
        self._launcher_ended.set()
        while not self.is_out:
            self._end()
            time.sleep(AGAIN_S)
        self._launcher.wait()  # it may still host the daemon
