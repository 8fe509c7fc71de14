"""Nodes that leave, and those that replace them."""

from dataclasses import replace

import pytest

from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core import choice
from rdzv.state.errors import Refused
from tests.rescue.unit.mover.movers import body_of, label_of, wait_until

SENT = 1
STOPPED = 5


def copies_at(mover):
    return {(copy.label.name.step, *copy.label.ranks) for copy in mover.node.copies.whole()}


@pytest.fixture
def stop(start):
    """Return two partners whose round has stopped, and a spare."""

    def stop(*, both_leave=False):
        first, second, spare = map(start, "abc")
        seats = list(enumerate([(first, second), (second, first)]))
        spare.enter(1, workers=0)
        for rank, (mover, partner) in seats:
            mover.enter(1, rank, trains=True, leaves=both_leave, partner=partner.peer, heirs=(spare.peer,))
            mover.record(STOPPED)
        for rank, (mover, _) in seats:
            mover.send(label_of(SENT, rank))
            mover.fill(label_of(STOPPED, rank))
        for mover in first, second:
            assert mover.call(calls.Promise("round1", [label_of(STOPPED).name]))
        return first, second, spare

    return stop


@pytest.mark.parametrize("together", [True, False])
def test_two_partners_that_leave_give_both_snapshots_and_their_records_to_a_spare(stop, together):
    first, second, spare = stop(both_leave=together)
    takers = [mover.call(calls.HandOver(is_leaving=True)) for mover in (first, second)]
    assert takers == (["c", "c"] if together else ["b", "c"])
    assert copies_at(spare) == {(SENT, 0), (SENT, 1), (STOPPED, 0), (STOPPED, 1)}
    assert spare.fetch(spare.peer, label_of(STOPPED)) == body_of(label_of(STOPPED))
    assert {label.launcher for label in spare.node.bundles.labels()} == {"a", "b"}


def test_a_node_that_finds_no_other_one_names_each_reason(stop):
    first, second, spare = stop()
    first.call(calls.HandOver(is_leaving=True))
    spare.enter(1, workers=0, leaves=True)
    with pytest.raises(Refused, match="node a: it leaves too; node c: it leaves too"):
        second.call(calls.HandOver(is_leaving=True))


def test_a_newcomer_restores_the_snapshot_that_all_partners_have(stop):
    first, second, spare = stop()
    first.call(calls.HandOver(is_leaving=True))
    second.enter(2, rank=1)
    spare.enter(2, rank=0, holder=second.peer, orphan=second.peer)
    wait_until(lambda: copies_at(spare) == {(SENT, 0), (SENT, 1), (STOPPED, 0), (STOPPED, 1)})


def test_a_round_keeps_that_snapshot_while_the_newcomer_still_fetches_it():
    copies = [
        replace(label_of(step, rank), world_size=4) for step, rank in [(SENT, 0), (SENT, 1), (SENT, 3), (STOPPED, 0)]
    ]
    assert choice.at_partners(copies, label_of(STOPPED).name).step == SENT
