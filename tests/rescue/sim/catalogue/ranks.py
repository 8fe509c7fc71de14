"""The ranks of a round as threads. One runs at a time, until its next exchange, so a history can be repeated."""

from __future__ import annotations

import pickle
import threading

from rdzv.state.exchange import Exchange, RankStates


class _Stopped(BaseException):
    """Another rank has raised an exception."""


class _Rank(Exchange):
    def __init__(self, program, paused):
        super().__init__()
        self.sent = self.table_of_all = self.result = self.error = None
        self.has_ended = False
        self.turn = threading.Semaphore(0)
        self._paused = paused
        threading.Thread(target=self._run, args=(program,), daemon=True).start()

    def greatest(self, numbers):
        return [int(max(column)) for column in zip(*self.values(list(numbers)), strict=True)]

    def _table_of_all(self, mine):
        self.sent = pickle.dumps(mine)
        self._paused.release()
        self.turn.acquire()
        if self.table_of_all is None:
            raise _Stopped
        return RankStates.of(self.table_of_all)

    def _run(self, program):
        self.turn.acquire()
        try:
            self.result = program(self)
        except BaseException as error:  # noqa: BLE001
            self.error = error
        self.has_ended = True
        self._paused.release()


def run(hosts, program):
    """Return the result of `program(ranks)` on rank 0, or raise the first exception of any rank."""
    paused = threading.Semaphore(0)
    ranks = [_Rank(program, paused) for _ in hosts]
    while not all(rank.has_ended for rank in ranks):
        table = None if any(rank.has_ended for rank in ranks) else [rank.sent for rank in ranks]
        for host, rank in zip(hosts, ranks, strict=True):
            if not rank.has_ended:
                host.enter()
                rank.table_of_all = table
                rank.turn.release()
                paused.acquire()
    errors = [rank.error for rank in ranks if rank.error is not None]
    for error in errors:
        if not isinstance(error, _Stopped):
            raise error
    assert not errors, "the ranks have made different exchanges"
    return ranks[0].result
