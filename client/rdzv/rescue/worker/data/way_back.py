"""Bring a pass back to a saved position, check its next batch, and repair a wrong position."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from torch.utils.data import IterableDataset

from rdzv.compat import loader_private, torch_private
from rdzv.rescue.observer import DataState, Members, OwnReading, Uncarried
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.data import batch_marks, cursors, loader_restart, new_generators, reading_on, samplers, ways
from rdzv.rescue.worker.data.read_ahead import ReadAhead
from rdzv.rescue.worker.data.resumable_iterable import END, Pass, do_nothing
from rdzv.rescue.worker.data.ways import Mark, Outcome, Start, Trail, Way
from rdzv.state import exchange, generators
from rdzv.state.errors import Refused

log = logging.getLogger("rdzv.rescue")

REPAIRS = "rdzv: %s was at another batch on rank %d after its restore %s, so its first %d batches are read again"
FOUND_EARLY = (
    "{} begins with other batches on rank {}, and has reached its position {} batches early. Unless the script has "
    "skipped those, its shuffle has no fixed seed, and this epoch may repeat or leave out samples"
)
NOT_FOUND = (
    "{} begins elsewhere on rank {}, and its last item before the failure is not among its first {}, so the training "
    "may repeat or leave out samples"
)
MISPLACED = (
    "the resume differs in the batch: {} on rank {} has another batch {}. It was restored {}. The likely cause is a "
    "state that lacks its position, a script that skips batches by itself, or data without a fixed seed"
)
MISSED = "after the script's checkpoint, it does not get to its last item again"
SKIPS_TWICE = (
    "its iterable begins at another batch after the script's checkpoint. Give rdzv.batches() the whole loader, or "
    "range(start, n) with next() in the loop"
)


@dataclass(kw_only=True)
class Resume:
    """What the sources of one training know of its resume."""

    is_of_this_job: bool = False  # and of this size, so the script must make the same data
    has_checkpoint: bool = False  # the script has loaded its own, and the rescue is of this size
    expected: Mapping[str, Any] = field(default_factory=dict)  # `LoopPosition.next_marks`
    is_strict: bool = False  # a wrong position is repaired, or is a doubt
    doubt: Callable[[str], object] = str  # see `Resumption.doubt`
    lacks_value: Callable[[], bool] = bool  # a value that has changed is not carried, so the check names that


@dataclass(frozen=True, kw_only=True)
class Target:
    """Where a pass was."""

    name: str  # of its source, for people
    began: Mapping[str, Any]  # `Pass.began`
    position: Mapping[str, Any]  # `Pass.position`
    index: int
    index_at: Callable[[int | None], int]  # returns the index for a length of the pass
    length: int | None = None  # at the position. None: `index_at` does not depend on it
    can_skip: bool
    expected: Any = None  # the mark of its next batch. None: it is not known
    sample: list[Any] | None = None  # of that batch, for the iterable of a loop
    taken: int  # items in all rounds
    at_checkpoint: int | None  # the same when the script saved the checkpoint that it has loaded
    origin: list[object] | None = None  # `cursors.origin_of` an iterator from before the loop, in this round
    keeps_indexes: bool = True  # False: if the script begins its source later, they count from there

    @property
    def due(self) -> int | None:
        """The items from the script's checkpoint to the position. None: they are not known."""
        return None if self.at_checkpoint is None else self.taken - self.at_checkpoint


class WayBack:
    """Moves one pass.

    A loop calls `skip_loop`, and an iterator of the script calls `rewind`, `skip_iterator` and `finish`. Both restore
    all else, and then call `settle` and `fetch`.
    """

    def __init__(self, present: Pass, target: Target, resume: Resume) -> None:
        self._pass = present
        self._target = target
        self._resume = resume
        self.way = self._choose()
        self._index_at = target.index_at
        self._trail = self._new_trail()
        self._rewound: set[str] = set()  # the paths of counters
        self._data: DataState | None = None  # None: the source cannot begin again
        self._make_generator: Callable[[], Any] | None = None  # if that is how it begins again
        self._ahead: ReadAhead | None = None
        self._after_reading: dict[str, int | None] = {}  # the rewound counters, as its threads have left them
        self._makes_collectives = False

    def skip_loop(self, restore_meters: Callable[[], object]) -> None:
        """Move the iterable of a loop. Raises Refused if the script has advanced it, and it does not get there."""
        present = self._pass
        target = self._target
        if target.at_checkpoint:
            present.start = reading_on.start_of_loop(present, target.began, target.position)
            self.way = self._choose()
        if self.way is not Way.READING_ON:
            self.rewind()
            self.skip(restore_meters)
            self.finish()
            return
        restore_meters()
        if target.due is None or target.due < 0 or not self._read_on_by_count(target.due):
            raise Refused(SKIPS_TWICE)
        present.left_out = target.taken - target.due

    def is_as_made(self) -> bool:
        """Return whether an iterator of the script is at the beginning from which the saved index counts."""
        target = self._target
        has_same_origin = (target.origin or []) == target.position["cursors"][0]
        is_whole = target.taken == target.index and not target.position.get("has_caught_up")
        return self._pass.start is None and has_same_origin and is_whole

    def skip_iterator(self, *, is_before_boundary: bool) -> bool:
        """Move an iterator of the script. Return False if it stays, because it may have passed this earlier position.

        Raises Uncarried if the script has advanced it, and it does not get there. This may end the worker.
        """
        present = self._pass
        target = self._target
        has_begun = target.index or target.position.get("has_caught_up")
        if present.start is None and target.origin is not None and has_begun:
            present.start = self._start_of_iterator()
            self.way = self._choose()
        if self.way is Way.READING_ON:
            if not is_before_boundary:
                self._act_on(self._read_on())
            return not is_before_boundary
        if target.index:
            present.peeked = []
        if target.index > present.index:
            self.skip()
        return True

    def rewind(self, *, is_new_iteration: bool = False) -> None:
        """Put back the counters with which the pass began. `is_new_iteration`: a step has called `iter()` for it."""
        present = self._pass
        began = self._target.began
        last = self._target.position.get("counts")
        if last is None or "counts" not in began or present.index or self.way is Way.STATE:
            return
        moving = {path: count for path, count in began["counts"].items() if last.get(path, count) != count}
        is_whole = self._resume.is_of_this_job and (is_new_iteration or self._resume.has_checkpoint)
        length = present.began["length"]
        # The script has made its source shorter. `index_at` then counts from there, as the script expects.
        is_shortened = self._target.length is not None and length != began["length"] == self._target.length
        if is_shortened:
            return
        has_other_bounds = any(present.began[key] != began[key] for key in ("cursor", "stops"))
        if has_other_bounds or (present.parts.has_begun and not is_new_iteration):
            return
        earlier = present.parts.put_counts(began["counts"] if is_whole else moving)
        if (present.parts.length() if earlier else length) != began["length"]:
            present.parts.put_counts(earlier)
            return
        self._rewound = set(earlier)
        if length is not None:  # it may shrink with each batch
            index = self._target.index  # a cycle through `self` would keep the processes of the loader
            self._index_at = lambda _: index
        if is_whole:
            present.parts.put_orders(began["order"])

    def continue_from(self, earlier: WayBack | None) -> None:
        """Call this before reading an iterator, which each restore of a resume moves further."""
        if earlier is not None:
            self._rewound |= earlier._rewound
            self._ahead = earlier._ahead
        if earlier is not None and earlier._pass is self._pass and earlier._make_generator is not None:
            self._make_generator = earlier._make_generator
            self._data = earlier._data
            self._makes_collectives = earlier._makes_collectives
        if self.way in (Way.READING, Way.READING_ON):
            self._watch_threads()

    def skip(self, after_first: Callable[[], object] = do_nothing) -> None:
        """Go to the position, except for its random state. `after_first` runs after the first batch that is read."""
        present = self._pass
        own = present.began
        if self._resume.is_strict and self.way is not Way.READING:
            self._prepare_repair()
        collectives = torch_private.collectives()
        self._move(self.way, after_first)
        self._makes_collectives |= collectives != torch_private.collectives()
        if present.index != self._target.index:
            present.began |= {key: own[key] for key in ("counts", "length", "order", "stops")} | {"is_cut": True}
        elif not self._resume.is_of_this_job:
            self._keep_settings(own)
        elif self._resume.has_checkpoint and not self._trail.begins_elsewhere:
            present.stop_as(self._target.began)

    def finish(self) -> None:
        """Return when the threads of the source rest."""
        if self._ahead is not None:
            self._ahead.end(self._pass.threads)
            self._after_reading = self._rewound_counts()

    def settle(self) -> None:
        """Call this after the restore, which takes what the script has loaded for the values of the beginning."""
        last = self._target.position.get("counts", {})
        if self._ahead is None:
            self._pass.parts.put_counts({path: last[path] for path in self._rewound & last.keys()})
        else:
            self._pass.parts.put_counts(self._after_reading)
            generators.put(self._ahead.states)

    def fetch(self) -> Any:
        """Return the first batch after the position, or END. This may end the worker, or raise Refused.

        Rule "Wrong position": If the first batch after a restore is not the recorded one, a source that can begin again
        is read again. If it then still has another batch, the job steps aside before any update.
        Why: A wrong position drops or repeats samples.
        Checked in tests/rescue/unit/worker/data/test_wrong_positions.py.
        """
        self._ahead = None
        batch = self._fetch_checked()
        sample = self._target.sample
        if sample is not None and self._resume.is_of_this_job and self._resume.has_checkpoint:
            is_cut = type(self._pass.iterable) in (zip, islice, enumerate)
            if batch is END or (is_cut and not batch_marks.is_sample_of(sample, batch)):
                raise Refused(SKIPS_TWICE)
        return batch

    def _choose(self) -> Way:
        present = self._pass
        state = self._target.position["state"] if present.has_state else None
        return ways.choose(
            has_state=state is not None and not loader_private.is_only_count(state),
            has_indexes=present.is_sequence or self._target.can_skip,
            start=present.start,
        )

    def _start_of_iterator(self) -> Start:
        present = self._pass
        target = self._target
        origin, first_cursor, *_ = target.position["cursors"]
        left_out = target.taken - target.index
        is_further = left_out != 0 and target.at_checkpoint not in (None, left_out)
        start = Start(
            has_checkpoint=self._resume.has_checkpoint,
            was_advanced=is_further or target.position.get("has_caught_up", False),
            has_other_counters=target.origin != origin,
        )
        if start.is_advanced or target.can_skip:  # a first item would begin its loader without the skip
            return start
        present.peek()
        has_other_cursor = start.has_checkpoint and first_cursor != present.first_cursor
        is_equal = batch_marks.are_equal(target.position["first"], present.first_sample)
        return start._replace(has_other_item=has_other_cursor or not is_equal)

    def _read_on_by_count(self, due: int) -> bool:
        present = self._pass
        position = self._target.position
        present.trail = None if present.index else self._trail
        present.has_caught_up = reading_on.by_count(present, position, due)
        present.trail = None
        if present.has_caught_up:
            present.peeked = []
            loader_restart.lead_to(present.iterable, position["iterations"], 0)
        return present.has_caught_up

    def _read_on(self) -> Outcome:
        present = self._pass
        due = self._target.due
        index = present.index
        cursor = cursors.cursor_of(present.iterable)
        if due is not None and self._read_on_by_count(due):
            return Outcome.ARRIVED
        if present.index == index and (due or 0) < 0 and cursor != cursors.cursor_of(present.iterable):
            return Outcome.MISSED  # only its loaders have gone back
        if due == 0 == present.index - len(present.peeked):
            return Outcome.ARRIVED
        present.peeked = []
        assert present.start is not None
        return reading_on.by_search(present, self._target.position, due, present.start)

    def _act_on(self, outcome: Outcome) -> None:
        if outcome is Outcome.MISSED:
            raise Uncarried(MISSED)
        if outcome is Outcome.UNKNOWN:
            self._resume.doubt(NOT_FOUND.format(self._target.name, exchange.rank(), self._pass.index))

    def _prepare_repair(self) -> None:
        """Record the source as it is before its skip, if it can begin again."""
        present = self._pass
        if (call := new_generators.call_of_unread(present.iterable)) is not None:
            self._make_generator = call
            source = list(present.parts.objects.values())
        elif self._is_checked() and not hasattr(present.iterable, "__next__"):
            source = present.iterable
        else:
            return
        self._data = DataState({"source": source}, is_foreign=lambda value: type(value) is Members)

    def _fetch_checked(self) -> Any:
        if not self._is_checked() or self._resume.lacks_value():
            return self._pass.fetch()
        random = generators.read()
        with meter.present.metered():
            at_boundary = b"" if self._data is None else self._data.read(is_audit=True, may_be_late=True)
        collectives = torch_private.collectives()
        batch = self._pass.fetch()
        if self._is_expected(batch):
            return batch
        tried = self.way.value
        # The other ranks would not make these collectives again.
        if self._data is not None and not self._makes_collectives and collectives == torch_private.collectives():
            log.warning(REPAIRS, self._target.name, exchange.rank(), tried, self._target.index)
            batch = self._read_up_to(at_boundary, random)
            tried = f"{tried}, and then {Way.READING.value}"
        if not self._is_expected(batch):
            self._resume.doubt(MISPLACED.format(self._target.name, exchange.rank(), self._target.index, tried))
        return batch

    def _keep_settings(self, own: Mapping[str, Any]) -> None:
        """Record this round's beginning. The saved one has the settings of another job or size, such as its shards."""
        began = self._pass.began
        if "counts" not in began or "counts" not in own:
            return
        rewound = {path: count for path, count in began["counts"].items() if path in self._rewound}
        began.update(counts=own["counts"] | rewound, order=own["order"], stops=own["stops"], is_inherited=True)
        if not rewound:
            began["length"] = own["length"]

    def _new_trail(self) -> Trail:
        first, last = ([Mark(*mark) for mark in marks] for marks in self._target.position.get("marks", ([], [])))
        expected = self._target.expected
        return Trail(first, last, None if expected is None else Mark(*expected))

    def _is_checked(self) -> bool:
        return self._resume.is_strict and self._trail.expected is not None and not self._pass.is_sequence

    def _is_expected(self, batch: object) -> bool:
        assert self._trail.expected is not None
        return batch is not END and not self._trail.expected.differs(self._pass.last[-1].mark)

    def _move(self, way: Way, after_first: Callable[[], object] = do_nothing) -> None:
        present = self._pass
        target = self._target
        samplers.put(present.iterable, target.began["own"])
        present.began = dict(target.began)
        present.trail = None if present.index else self._trail
        if way is Way.STATE:
            present.load_state(target.position["state"], self._index_at)
        elif way is Way.SAMPLER:
            present.leave_out(target.position, self._index_at, lambda: self._keeping_counts(after_first))
        else:
            self._read_again(after_first)
        if target.index and not present.index:  # the script has cut its data right here
            present.open()  # a loader draws a seed for that, which must not come from the restored state
        present.trail = None
        present.take_marks(self._trail.first if present.index == target.index else None, self._trail.last)

    def _read_again(self, after_first: Callable[[], object]) -> None:
        present = self._pass
        target = self._target

        def index_at(length: int | None) -> int:
            is_early = self._resume.has_checkpoint and self._trail.has_arrived
            return present.index if is_early else self._index_at(length)

        self._watch_threads()
        present.read_again(target.position, index_at, lambda: self._keeping_counts(after_first))
        if self._resume.has_checkpoint and self._trail.has_arrived and present.index < self._index_at(present.length):
            # Shards in another order look the same as a skip by the script.
            if any(IterableDataset in type(part).__mro__ for part in present.parts.objects.values()):
                self._resume.doubt(FOUND_EARLY.format(target.name, exchange.rank(), target.index - present.index))
            present.count_as(target.index, keeps_indexes=target.keeps_indexes or bool(self._rewound))

    def _watch_threads(self) -> None:
        if self._ahead is None and self._target.position.get("reads_ahead"):
            self._ahead = ReadAhead(self._pass.parts.objects.values())
            self._pass.drawn_ahead = self._ahead.drawn
        if self._ahead is not None:
            self._ahead.begin()

    def _rewound_counts(self) -> dict[str, int | None]:
        return {path: count for path, count in self._pass.parts.counts().items() if path in self._rewound}

    def _keeping_counts(self, restore: Callable[[], object]) -> None:
        counts = self._rewound_counts() if self._ahead is None else {}
        restore()
        self._pass.parts.put_counts(counts)

    def _begin_again(self) -> None:
        assert self._data is not None
        began = self._target.began
        if self._make_generator is None:
            self._pass.begin_again()
        else:
            self._pass.begin_with(self._make_generator())
        self._data.put(b"")
        self._pass.parts.put_counts(began.get("counts", {}))
        if "order" in began:
            self._pass.parts.put_orders(began["order"])
        generators.put(began["random"])
        self._trail = self._new_trail()

    def _read_up_to(self, at_boundary: bytes, random: generators.States) -> Any:
        """Go to the position once more, now that all else is restored."""
        assert self._data is not None
        self._begin_again()
        reading = OwnReading(
            [self._pass.iterable] if self._make_generator is None else self._pass.parts.objects.values()
        )
        self._move(Way.READING)
        self.finish()
        reading.end()
        self._data.put(at_boundary)
        generators.put(random)
        self.settle()
        self._ahead = None
        return self._pass.fetch()
