"""A trainer requests a boundary while its last copy still runs."""

from types import SimpleNamespace

from rdzv.rescue.worker.stores.slots import voter as voter_module
from rdzv.rescue.worker.stores.slots.plan import Reason, Ticket
from tests.rescue.unit.worker.stores.one_rank import Rank


def test_a_copy_that_ends_during_a_request_keeps_its_outcome(launcher, tmp_path, monkeypatch):
    voter, dropped, copied = Rank(str(tmp_path / "it")).filler.voter, Ticket(9, None), Ticket(1, 0)

    class Tickets:
        """The copy's thread gets its turn when the request reads these."""

        def __iter__(self):
            voter.decline(copied, 1, Reason.NONE)
            yield copied

    voter.decline(dropped, 9, Reason.UNREAD)
    monkeypatch.setattr(voter_module, "with_request", lambda *_: SimpleNamespace(tickets=Tickets()))
    voter.request(range(2, 3))
    assert (voter.has_answered(copied), voter.has_answered(dropped)) == (True, False)
