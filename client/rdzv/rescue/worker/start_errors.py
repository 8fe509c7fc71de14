"""Let a script train on if the start of its rescue meets a bug."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from rdzv.api.links.link import is_secondary
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.worker import job
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange

OF_START = "its start has failed in rendezvousd ({})"


class Start:
    """Turns a bug at the start of a training into a problem, on which the ranks then agree."""

    def __init__(self) -> None:
        self._error: Exception | None = None

    @contextmanager
    def guarded(self, *, is_restoring: bool = False) -> Iterator[None]:
        """Keep the first error of a block without collectives. Errors of storage and of peers pass."""
        try:
            yield
        except Exception as error:
            is_meant = isinstance(error, OSError | Refused) or str(error).startswith("rdzv:")
            if is_restoring or is_meant or is_secondary(error):
                raise
            log_swallowed()
            self._error = self._error or error

    def agree(self, *, may_have_step: bool = False) -> str:
        """Return the problem of any rank. Empty: none has one. All ranks call this.

        Raises RuntimeError instead if the job must not train without its rescue. Only rank 0 knows `may_have_step`.

        Rule "No failure by us": Such a bug turns the rescue off, unless the training may have a saved step to lose.
        Why: The job would run under torchrun, and each restart would meet the bug again.
        Checked in tests/rescue/unit/worker/test_start.py.
        """
        ranks = Exchange()
        error, self._error = self._error, None
        problem = ranks.first("" if error is None else OF_START.format(reason(error)))
        if problem and ranks.any(job.present().must_resume or (may_have_step and exchange.rank() == 0)):
            raise RuntimeError(f"rdzv: --rescue cannot follow this training: {problem}") from error
        return problem
