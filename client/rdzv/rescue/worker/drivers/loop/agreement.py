"""Follow the plan in a loop, whose updates never wait for another rank.

    training thread   submit → forward, backward → close → update → submit → ...
    beside it                  read, copy ───────────┘
    side thread                           vote ─ ─ ─ (other ranks) ─ ─ → confirm the copy → next plan

A rank copies a boundary on its own, as soon as it has both the boundary and its ticket. The copy is *provisional*: it
has only this rank's row, and a seal of what the rank has assumed. Such shards are enough after the death of a worker.

The vote comes whenever the slowest rank gets there. It shows whether the assumptions were right, and brings the rows
of the replicas. The shard is then *confirmed*, and stands in for those replicas if their host dies.

In a gap of the plan, the ranks do not meet. Rank 0 may evaluate or save alone there, so it can send all ranks one
*request* to end the gap. If it has none, it sends an empty one before the next vote.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Protocol

from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.drivers.loop.boundary import Boundary, Reading
from rdzv.rescue.worker.drivers.loop.channel import SideChannel
from rdzv.rescue.worker.replica_groups import Ballot
from rdzv.rescue.worker.saved_step import Stored, of_rows
from rdzv.rescue.worker.sharing import Sharing
from rdzv.rescue.worker.stores.slots.filler import SlotFiller
from rdzv.rescue.worker.stores.slots.plan import Reason, Ticket, Vote
from rdzv.rescue.worker.stores.store import gather_rows
from rdzv.state import values
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import RankStates

MEETINGS_MAX = 3  # on one boundary: one finds a difference, one compares the tensors, and one votes on the new copy
APART = "its ranks make different updates. Let all of them skip the same ones"
_STOP, _END = -1, -2  # the subjects of meetings that have no ticket
_UNKNOWN = -(1 << 62)


class Training(Protocol):
    """What the agreement needs of `LoopRun`. It calls these methods only with the turn of the side thread."""

    problem: str
    sharing: Sharing | None

    def guarded(self, call: Callable[[], object]) -> bool:
        """Make a call unless the rescue has ended, and deal with its exceptions. Return whether the rescue goes on."""

    def read(self, boundary: Boundary, ticket: Ticket | None, *, must_survey: bool) -> Reading:
        """Read an open boundary, and answer its ticket."""

    def compare(self, reading: Reading, ballots: list[Ballot] | None) -> None:
        """Set `sharing` by the surveys of all ranks."""

    def note_rows(self, rows: RankStates) -> None: ...

    def offer(self, boundary: Boundary, row_of: Callable[[int], Stored]) -> None:
        """Give the store a boundary that it can save at once."""


class _Flags(NamedTuple):
    """Of one rank, or of any."""

    is_unread: int
    is_closed: int
    has_survey: int
    lacks_survey: int
    has_old_sharing: int


class _Meeting(NamedTuple):
    """The result of one exchange. All but `row_of` is the same on all ranks."""

    tally: Vote
    row_of: Callable[[int], Stored]  # what a rank has sent
    may_repeat: bool  # all ranks could read the boundary again
    is_described: bool  # the present sharing is known to hold at this boundary
    copies_fit: bool  # together, the copies have all tensors of all ranks


class Agreement:
    """The training thread calls the public methods. Only `together` waits for other ranks."""

    def __init__(self, training: Training, channel: SideChannel, filler: SlotFiller) -> None:
        self._training = training
        self._channel = channel
        self._voter = filler.voter
        self._pid = os.getpid()
        self._reader = ThreadPoolExecutor(1, "rdzv-shard-copy")  # while the side thread waits for a vote
        self._boundary: Boundary | None = None  # from `submit` until its update
        self._readings: dict[Ticket, Reading] = {}
        self._is_called = False  # the side thread has yet to begin `_catch_up`
        self.wanted = range(0)  # the boundaries that this rank would request
        self._taken = self.wanted  # the last of those that a request has dealt with
        self._must_survey = False
        self._began: tuple[object, RankStates] | None = None  # this rank's `RankRow.began`, and the rows with that

    def submit(self, boundary: Boundary) -> None:
        """Begin to save a boundary in the background. The one before must be closed."""
        boundary.number = self._voter.times.reached + 1
        self._boundary = boundary
        self._voter.times.note_boundary(boundary.step)
        if not self._channel.thread.is_idle and self._unanswered() is not None:
            with suppress(RuntimeError):  # the main thread has ended, and the loop has another one. `close` then copies
                self._reader.submit(self.finish_copy)
        self._call()

    def skips_next(self) -> bool:
        """Return whether the next boundary is in a gap of the plan, and this rank has not asked for it."""
        number = self._voter.times.reached + 1
        return self._voter.plan.skips(number) and number not in self.wanted

    def skip(self, step: int) -> None:
        """Count a boundary that is not read."""
        self._voter.times.note_boundary(step)
        if self._voter.is_vote_due or self._is_request_due():
            self._call()

    def request(self, count: int, *, passed: int) -> None:
        """Ask that this many boundaries are saved from the next one on, although they are in a gap.

        `passed`: the boundaries that this rank has left unread, but has not counted yet.
        """
        first = self._voter.times.reached + passed + 1
        if first + count > self.wanted.stop:
            self.wanted = range(first, first + count)
            if self._channel.expects_request:
                self._call()

    @property
    def has_own_request(self) -> bool:
        """Whether this rank has yet to reach its `wanted` boundaries, or to ask for them."""
        return self._voter.times.reached + 1 < self.wanted.stop or bool(self._own_request())

    def look_for_request(self) -> None:
        """Call this before an update or after it, so that the plan is known at the next boundary."""
        if self._channel.has_request():
            self._call()
            self.finish_copy()

    def _call(self) -> None:
        if not self._is_called:
            self._is_called = True
            self._channel.thread.submit(self._catch_up)

    def finish_copy(self) -> None:
        """Return when this rank has copied its boundary, if it has the ticket by now. Any thread may call this."""
        with self._channel.thread.settled():
            self._training.guarded(self._answer_ticket)

    def close(self, *, is_updated: bool) -> None:
        """Wait for this rank's own copy. Afterwards the tensors may change, and a ticket that comes then is late.

        `is_updated`: they will change, so no store may offer them any more.
        """
        if os.getpid() != self._pid:  # a loader's process has the hooks of the model, but not our threads
            return
        with self._channel.thread.settled():
            if self._unanswered() is not None:  # no other thread has come to it
                self._training.guarded(self._answer_ticket)
            if self._boundary is not None:
                self._boundary.is_open = False
            if is_updated:
                self._boundary = None

    def report_problem(self) -> None:
        """Let all ranks give up at their next vote, also if this one reaches no further boundary."""
        self._channel.thread.submit(partial(self._training.guarded, self._end))

    def together(self, call: Callable[[], bool], *, has_ended: bool = False) -> bool:
        """Return the result of a call that makes exchanges, as for an agreed stop. All ranks must come here.

        The store is first offered the present boundary, whatever the plan is. False: the rescue has ended.
        """
        results = [False]

        def meet_and_call() -> None:
            if has_ended:
                self._end()
            else:
                self._end_gap()
                self._settle(None)
            results.append(call())

        self._channel.thread.submit(partial(self._training.guarded, meet_and_call)).result()
        return results[-1]

    # ------------------------------------------------------------------------------------------------ with the turn

    def open_gap(self) -> bool:
        """Return whether a gap follows the last exchange, and let rank 0 send its request in it."""
        if self._voter.plan.has_gaps:
            self._channel.expect_request()
        return self._voter.plan.has_gaps

    def _catch_up(self) -> None:
        self._is_called = False
        while (self._voter.is_vote_due or self._is_request_due()) and self._training.guarded(self._advance):
            pass

    def _advance(self) -> None:
        if self._channel.expects_request:
            self._take_request()
        else:
            self._vote()

    def _own_request(self) -> range:
        """Return the wanted boundaries, unless the plan saves them anyway, or has saved a later one."""
        wanted = self.wanted
        if wanted is self._taken:
            return range(0)
        plan = self._voter.plan
        left = range(max(wanted.start, plan.whole.boundary + 1 if plan.whole else 0), wanted.stop)
        return left if any(map(plan.skips, left)) else range(0)

    def _is_request_due(self) -> bool:
        return self._channel.expects_request and (self._channel.has_request() or bool(self._own_request()))

    def _take_request(self) -> None:
        wanted = self.wanted
        own = self._own_request()
        if own:
            self._taken = wanted
        self._voter.request(self._channel.take_request(own))
        self._answer_ticket()

    def _end_gap(self) -> None:
        """Make the exchanges that another rank may have begun, so that all come to the next one together."""
        while self._channel.expects_request or self._voter.is_vote_due:
            self._advance()

    def _end(self) -> None:
        self._end_gap()
        self._meet(_END, Reading())

    def _vote(self) -> None:
        self._answer_ticket()
        ticket = self._voter.plan.tickets[0]
        meeting = self._settle(ticket)
        tally = meeting.tally
        if ticket.slot is not None and not tally.failure and not meeting.copies_fit:
            tally = tally._replace(failure=Reason.OTHER_TENSORS)
        if ticket.slot is not None and not tally.failure:
            try:
                self._confirm(ticket.slot, meeting)
            except OSError as error:  # the next vote ends the rescue on all ranks
                self._training.problem = f"its shards cannot be copied ({reason(error)})"
        self._voter.follow(tally, self._channel)
        self.open_gap()
        self._readings = {ticket: own for ticket, own in self._readings.items() if self._voter.has_answered(ticket)}

    def _unanswered(self) -> Ticket | None:
        boundary = self._boundary
        ticket = self._voter.plan.ticket_of(boundary.number) if boundary is not None and boundary.is_open else None
        return None if ticket is None or self._voter.has_answered(ticket) else ticket

    def _answer_ticket(self) -> None:
        ticket = self._unanswered()
        if ticket is not None and self._boundary is not None:
            self._readings[ticket] = self._training.read(self._boundary, ticket, must_survey=self._must_survey)

    def _present(self, ticket: Ticket | None) -> Boundary | None:
        """Return the boundary of a ticket if no update has followed it. Without a ticket, the present one."""
        boundary = self._boundary
        return boundary if boundary is not None and (ticket is None or ticket.boundary == boundary.number) else None

    def _settle(self, ticket: Ticket | None) -> _Meeting:
        """Meet on a boundary. If the ranks have had wrong assumptions, they try again while the boundary is open."""
        is_offered = ticket is None or not self._voter.plan.slot_count  # then a survivor would write it
        reading = Reading() if ticket is None else self._readings.get(ticket, Reading())
        for attempt in range(MEETINGS_MAX):
            is_open = False
            if (boundary := self._present(ticket)) is not None and boundary.is_open:
                is_open = True
                if attempt or ticket is None:
                    reading = self._training.read(boundary, ticket, must_survey=self._must_survey)
            del boundary  # the script may free its model during the meeting
            meeting = self._meet(_STOP if ticket is None else ticket.boundary, reading, is_open=is_open)
            if not meeting.may_repeat or (meeting.is_described if is_offered else meeting.copies_fit):
                break
        own = reading.row
        if is_offered and meeting.is_described and own is not None and (boundary := self._present(ticket)) is not None:
            self._training.offer(boundary, lambda rank: own.filled(meeting.row_of(rank)))
        return meeting

    def _meet(self, subject: int, reading: Reading, *, is_open: bool = False) -> _Meeting:
        """Exchange the vote, the row and the checksums at once. Raises Refused on all ranks."""
        training = self._training
        began = None if reading.row is None else reading.row.began
        is_new_pass = self._began is None or self._began[0] is not began
        own_flags = _Flags(
            is_unread=reading.row is None,
            is_closed=not is_open,
            has_survey=reading.survey is not None,
            lacks_survey=reading.survey is None,
            has_old_sharing=reading.sharing is None or reading.sharing is not training.sharing,
        )
        division = -1 if reading.division is None else reading.division
        compared = [subject, *(reading.places or (None, None)), reading.common, division]
        extremes = [_UNKNOWN if value is None else sign * value for value in compared for sign in (1, -1)]
        message = partial(self._message, reading, is_new_pass=is_new_pass)
        rows = gather_rows(self._channel, message, more=[*self._voter.vote(), *own_flags, *extremes])

        numbers = iter(rows.greatest)
        tally = Vote(*(next(numbers) for _ in Vote._fields))
        flags = _Flags(*(next(numbers) for _ in _Flags._fields))
        differs = [greatest > -next(numbers) for greatest in numbers]
        other_subject, other_batch, other_collectives, has_drifted, other_division = differs
        if other_subject or (other_batch and other_collectives):
            raise Refused(APART)
        if flags.is_unread:
            self._must_survey |= bool(flags.has_survey)
            return _Meeting(tally, rows.__getitem__, may_repeat=False, is_described=False, copies_fit=False)

        training.note_rows(rows)
        if is_new_pass or self._began is None:
            self._began = began, rows
        if flags.lacks_survey:
            self._must_survey |= bool(flags.has_survey or (has_drifted and not flags.has_old_sharing))
        else:
            self._must_survey = False
            training.compare(reading, None if self._channel.is_large else [row["ballot"] for row in rows])
        is_described = not flags.lacks_survey or not (flags.has_old_sharing or has_drifted)
        is_rightly_divided = is_described and training.sharing is not None and division == training.sharing.division
        return _Meeting(
            tally=tally,
            row_of=partial(_row_in, rows, self._began[1]),
            may_repeat=not flags.is_closed,
            is_described=is_described,
            copies_fit=not other_division and (division == 0 or is_rightly_divided),
        )

    def _message(self, reading: Reading, with_buffers: bool, *, is_new_pass: bool) -> Stored:
        if self._training.problem:
            raise Refused(self._training.problem)
        message = dict(reading.sent)
        if not is_new_pass:
            message.pop("began", None)
        if not with_buffers:
            message.pop("buffers", None)
        if reading.survey is not None and not self._channel.is_large:
            message["ballot"] = reading.survey.ballot
        return message

    def _confirm(self, slot: int, meeting: _Meeting) -> None:
        rank = self._channel.rank()
        sharing = self._training.sharing
        replicas = sharing.replicas if sharing is not None and meeting.is_described else (rank,)
        rows = {replica: meeting.row_of(replica) for replica in replicas if replica != rank}
        self._voter.shelf.confirm(slot, replicas, values.encode(of_rows(rows)) if rows else b"")


def _row_in(rows: RankStates, first_of_pass: RankStates, rank: int) -> Stored:
    row: Stored = rows[rank]
    row.pop("ballot", None)
    if (began := first_of_pass[rank].get("began")) is not None:
        row.setdefault("began", began)
    return row
