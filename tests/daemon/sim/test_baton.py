"""The baton keeps its promises in a simulated folder, and breaks them without any one of its rules."""

from __future__ import annotations

import contextlib
import logging

import pytest

from rendezvousd.backends.baton import Baton, Name
from rendezvousd.backends.folder_state import Tables
from rendezvousd.leader.folder_arbiter import FolderArbiter
from tests.daemon.sim.baton.world import play
from tests.support.mutations import mutated
from tests.support.slow import HUNT, slow

SEEDS = 500 if HUNT else 3

# The rule for founding a tree has its planted bug in tests/daemon/wire/test_folder.py.
BUGS = {
    "Move: a name is used again": [
        (Name.next, "self.count + 1, secrets.token_hex(8)", "self.count + (state != self.state), self.random")
    ],
    "Write: nodes are answered before the move": [
        (
            Tables.write_for_ever,
            "await self._baton.renew(name)",
            "asyncio.gather(self._baton.renew(name), return_exceptions=True)",
        )
    ],
    "Write: the move comes before the file": [
        (Tables.write_for_ever, "        try:\n", "        await self._baton.renew(name)\n        try:\n")
    ],
    "Renew: the term counts from the end of a move": [
        (Baton._move, "began_at + self._ttl_s", "self._clock() + self._ttl_s")
    ],
    "Take over: the wait is too short": [(Baton.take, "MARGIN * name.ttl_s", "0.8 * name.ttl_s")],
    "Take over: the wait is the candidate's own": [(Baton.take, "MARGIN * name.ttl_s", "MARGIN * self._ttl_s")],
    "Take over: the wait is for another name": [(Baton.take, " or self._seen[0] != name", "")],
    "Take over: a missing state is an empty one": [(Tables._read, 'problem = "missing"', "return [], {}")],
    "Unknown result: a failed rename counts as done": [(Baton._move, "raise error from None", "pass")],
    "Clean up: newer files are removed": [(Tables.clean, "0 < _count(name) <= last and ", "")],
    "Clean up: files of the chain are removed": [(Tables.clean, "name not in chain", "name != chain[-1]")],
    "Resign: the daemon still answers": [
        (Baton.resign, "self.valid_until = 0.0", "pass"),
        (FolderArbiter._resign, "    with contextlib", '    storage.ended = ""\n    with contextlib'),
    ],
}

RARE = ("Renew: the term counts from the end of a move", "Take over: the wait is the candidate's own")


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.ERROR, "rendezvousd")


def test_no_write_is_lost_and_one_daemon_answers():
    histories = [play(seed) for seed in range(SEEDS)]
    assert {seed: it.complaints[0] for seed, it in enumerate(histories) if it.complaints} == {}
    assert sum(len(it.terms) for it in histories) > 5 * SEEDS
    assert sum(it.acknowledged for it in histories) > 50 * SEEDS


@pytest.mark.parametrize("bug", [slow(bug) if bug in RARE else bug for bug in BUGS])
def test_a_planted_bug_is_found(bug):
    with contextlib.ExitStack() as stack:
        for mutation in BUGS[bug]:
            stack.enter_context(mutated(*mutation))
        assert any(play(seed).complaints for seed in range(200))
