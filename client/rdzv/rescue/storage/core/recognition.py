"""Which earlier training a call of `train()` or `fit()` continues. Pure.

A restart runs the script from its first line. It may repeat its earlier trainings or skip them, and give each one
another folder. So a training is recognised by what shapes it, and neither by a path nor by its order.

A mistake about a training that has ended would replace a whole training with the result of another one. So all that is
known must agree there. A training that has not ended can only be the one that was interrupted.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from rdzv.rescue.storage.core import lengths
from rendezvousd.common.text import listed

SHARDED = "sharded"  # stands for final weights that no rank has
EDITED = "its script was edited"
COUNTER = "counts of "  # begins the name of a detail that is the integer of a `for` around the training
COUNTED = 100  # seeds below this, or closer to each other, come from a list or a range
_OF_SIZE = re.compile("batch|accumul")  # settings that scripts compute from the world size
_NOT_RESTORED = re.compile("(?!optimizer).*(steps|epochs|iters|warmup|schedul|_norm|clip|smoothing|noise|[bf][fp]16)")
_OF_SEED = re.compile("seed|random_state")
# A time, a long id or a version of a logger.
STAMP = re.compile(r"\d{6}|\d\d[-_:.]\d\d[-_:.]\d\d|[0-9a-f-]{16}|version_\d")
_STAMPED = re.compile(f"[^/]*({STAMP.pattern})[^/]*")  # a part of a path that has one
_RUN_ID = re.compile(r"/[0-9a-f]{12}(?=/loop-\d+$)")  # its digest, in the made-up folder of a loop
_LOOP_NUMBER = re.compile(r"(?<=/loop-)\d+$")  # a script that skips a loop gives this to the next one
MEMBERS = re.compile(r" #[0-9a-f]+")  # follows the class of an item


class Item(NamedTuple):
    """The value of one variable of a `for` statement around a training."""

    variable: str
    text: str  # with a `*` for each part that this start may have taken from the clock
    digest: str = ""  # of the value with those parts
    is_given: bool = False  # it is an integer that the script has not drawn

    def equals(self, other: Item) -> bool:
        """A fixed date counts as a stamp only near its day, so the texts of one value may differ."""
        is_same = self.text == other.text or MEMBERS.sub("", self.text) == other.text  # 0.12 has stored no members
        return is_same or (bool(self.digest) and self.digest == other.digest)

    def may_be_drawn(self, other: Item) -> bool:
        """Return whether these can be the seeds that two starts of one run have drawn."""
        are_close = self.text.isdecimal() and other.text.isdecimal() and abs(int(self.text) - int(other.text)) < COUNTED
        are_given = self.is_given and other.is_given
        return bool(_OF_SEED.search(self.variable)) and not are_close and not are_given


@dataclass(frozen=True, kw_only=True)
class Identity:
    """The fingerprints of a training at its beginning. Records have these fields."""

    output: str  # its folder
    shapes: str  # of its model
    order: int = 1  # among the trainings of its process with these shapes
    world_size: int = 1
    settings: Mapping[str, str] = field(default_factory=dict)
    # Its data, and values that may differ in a restart too, like a seed.
    details: Mapping[str, str] = field(default_factory=dict)
    weights: str = ""  # a script without a seed has other ones in each round
    first_elements: str = ""  # of sharded weights. Unlike `weights`, they do not depend on the world size
    layers: str = ""  # their classes and numbers, which an earlier training may have changed
    script: str = ""  # its text
    call: str = ""  # the lines and `for` items that have led to it. Empty: unknown, or its length cannot be set back
    items: Sequence[Item] | None = None  # the outermost first. None: they are not recorded

    @staticmethod
    def of(record: Mapping[str, Any]) -> Identity:
        """Return that of an `Index`."""
        items = record.get("items")
        return Identity(**record["identity"], items=None if items is None else [Item(*item) for item in items])

    def with_estimates(self, estimates: Mapping[str, int]) -> Identity:
        """Return the identity of a training that has got these `Match.estimates`."""
        settings = {name: str(estimates.get(name, value)) for name, value in self.settings.items()}
        details = {name: str(estimates.get(name, value)) for name, value in self.details.items()}
        return replace(self, settings=settings, details=details)

    def earlier_estimates(self, old: Identity) -> dict[str, int]:
        return lengths.earlier_estimates({**self.settings, **self.details}, {**old.settings, **old.details})

    def to_json(self) -> dict[str, Any]:
        """The `items` are beside it in a record, because earlier releases fail on a further field."""
        return {name: value for name, value in asdict(self).items() if name != "items"}


@dataclass(frozen=True, kw_only=True)
class Known:
    """The record of a training that this process has not run yet."""

    name: str
    identity: Identity
    is_of_this_job: bool
    is_of_this_submission: bool  # one of its launchers still runs
    is_named: bool = False  # its job is, by `--rescue-from`
    is_named_itself: bool = False
    is_begun: bool = False  # by an earlier round of this job
    has_ended: bool = False
    final_weights: Sequence[str] = ()
    earlier_weights: Collection[str] = ()  # the `first_elements` of its checkpoints from before its end
    has_state: bool = True  # a rescue or a checkpoint
    has_rescue: bool = True
    written_ns: int = 0  # of its record
    used_ns: int = 0  # when a round has last begun it, by the clock of rank 0; 0: not recorded
    is_blind: bool = False  # it has begun because a place could not be read
    has_twin: bool = False  # an earlier training of its process would pass for it
    shares_call: bool = False  # with another training of this job, as trials of a search do. `recognise` sets it
    step: int = -1  # its furthest one in storage. Only needed if any training is blind


@dataclass(frozen=True, kw_only=True)
class Match:
    known: Known | None  # None: there is no training that could be this one
    is_same: bool = False
    is_own: bool = False  # it continues in this job. Otherwise it gets only what its script asks for
    difference: str = ""  # for people
    estimates: Mapping[str, int] = field(default_factory=dict)  # the saved settings that it must get back


def recognise(new: Identity, records: Sequence[Known], *, asks_newest: bool) -> Match:
    """Return the training that this one continues, or else the most similar one.

    Rank 0 calls this before each training of each round, with the records that `not_passed` has left.
    """
    similar = [it for it in records if it.identity.shapes == new.shapes]
    own = [_under_run_id_of(new, it) for it in similar if it.is_of_this_job]
    calls = Counter(known.identity.call for known in own if known.identity.call)
    own = [replace(known, shares_call=calls[known.identity.call] > 1) for known in own]
    has_record = any(it.identity.order == new.order for it in own)
    if any(new.weights in it.final_weights for it in own):  # the script has loaded that end, and may skip several
        own = [it for it in own if not it.has_ended or new.weights in (it.identity.weights, *it.final_weights)]
    others = [it for it in similar if not it.is_of_this_job and it.identity.output == new.output]
    matches = [_match(new, it, asks_newest) for it in (*own, *others)]
    if not has_record:
        matches = [_unless_of_later_twin(new, match) for match in matches]
    for finished in (known for known in own if _may_run_again(new, known)):
        matches = [_unless_in_doubt(new, match, finished.identity) for match in matches]
    usable = [it for it in matches if it.is_same or (it.known is not None and it.known.has_state)]
    best = max(usable, key=lambda it: _likeness(new, it), default=Match(known=None))
    if best.known is None or not best.is_own or best.known.is_begun:
        return best
    rivals = [match for match in usable if _kind(new, match) == _kind(new, best)]
    if not any(_known_of(match).is_blind for match in rivals):
        return best
    return _furthest_of([match for match in rivals if _known_of(match).identity.order == best.known.identity.order])


def is_alike(new: Identity, match: Match) -> bool:
    """Return whether a training has the settings and the data of the one that it continues."""
    known = match.known
    return known is not None and not match.difference and not _differing(new.details, known.identity.details)


def has_twin(new: Identity, earlier: Sequence[Identity]) -> bool:
    """Return whether one of the earlier trainings of this process would pass for the new one in a later round."""
    known = Known(name="", identity=new, is_of_this_job=True, is_of_this_submission=True)
    return any(it.shapes == new.shapes and _match(it, known, asks_newest=False).is_same for it in earlier)


def has_lost_record(new: Identity, records: Sequence[Known]) -> bool:
    """Return whether the job has got beyond this training, and has no record of it."""
    orders = {known.identity.order for known in records if known.is_of_this_job and known.identity.shapes == new.shapes}
    return new.order not in orders and new.order < max(orders, default=0)


def _unless_of_later_twin(new: Identity, match: Match) -> Match:
    """Reject a match with a later training that looks the same, if the new one has no record.

    Only the record of the earlier twin can show that the script has skipped it. A disk may have taken that along.
    """
    known = _known_of(match)
    if match.is_own and known.has_twin and new.order < known.identity.order:
        return Match(known=known, difference="it comes earlier in the script, and has no record of its own")
    return match


def _may_run_again(new: Identity, known: Known) -> bool:
    """Return whether only its folder or its length keeps the new training from being the finished one of its order."""
    old = known.identity
    if not known.has_ended or old.order != new.order or _match(new, known, asks_newest=False).is_same:
        return False
    as_before = replace(new.with_estimates(new.earlier_estimates(old)), output=old.output)
    return _match(as_before, known, asks_newest=False).is_same


def _unless_in_doubt(new: Identity, match: Match, finished: Identity) -> Match:
    """Reject a match with a later training, unless a folder or a call shows that the script has skipped `finished`."""
    later = _known_of(match).identity
    has_its_folder = _is_same_folder(new, later) and not _is_same_folder(new, finished)
    has_its_call = new.call == later.call != finished.call
    if not match.is_own or later.order <= new.order or has_its_folder or has_its_call:
        return match
    return Match(known=match.known, difference="it may be an earlier training of the script")


def _furthest_of(rivals: Sequence[Match]) -> Match:
    """Choose among equal matches if one is blind. The newest counts, but a blind one must also be further."""
    candidates = []
    for match in sorted(rivals, key=lambda match: _known_of(match).used_ns, reverse=True):
        candidates.append(match)
        if not _known_of(match).is_blind:
            break
    return max(candidates, key=lambda match: _known_of(match).step)


def not_passed(new: Identity, records: Sequence[Known], trained: Sequence[str]) -> list[Known]:
    """Return the trainings that may still come. `trained`: the first weights of those that this process has trained.

    After such a one, the script is past all that it had finished, and past an interrupted one with these weights.
    """
    passed = set(trained) - {new.weights, ""}
    found = [known for known in records if not (trained and known.has_ended and known.is_of_this_job)]
    return [known for known in found if known.identity.weights not in passed]


def could_continue(new: Identity, known: Known) -> bool:
    """Return whether `--rescue-from` would continue this earlier training."""
    named = _under_run_id_of(new, replace(known, is_of_this_job=True, is_named=True))
    match = _unless_of_later_twin(new, _match(new, named, asks_newest=False))
    return known.identity.shapes == new.shapes and match.is_same


def _under_run_id_of(new: Identity, known: Known) -> Known:
    """Let a loop match under another run id, before `_match`. A job that continues another one may have a new one."""
    is_same = _RUN_ID.sub("", new.output) == _RUN_ID.sub("", known.identity.output)
    return replace(known, identity=replace(known.identity, output=new.output)) if is_same else known


def _match(new: Identity, known: Known, asks_newest: bool) -> Match:
    """Decide whether the new training is this known one, and so may get its weights. `recognise` asks for each.

    That of another job or an edited script counts only if the script asks for the newest state of the same folder.
    """
    old = known.identity
    if other_item := _other_item(new, known):
        return Match(known=known, difference=other_item)
    is_edited = not known.is_of_this_submission and old.script != new.script
    edited = EDITED * is_edited
    if is_edited and known.is_named:  # the user has mended the script, and asks to continue
        unedited = _match(new, replace(known, is_of_this_submission=True), asks_newest)
        if unedited.is_same:
            return replace(unedited, difference=unedited.difference or EDITED)
        edited = unedited.difference
    is_resized, is_in_order = old.world_size != new.world_size, old.order == new.order
    if is_resized:
        new = replace(new, settings={name: it for name, it in new.settings.items() if not _OF_SIZE.search(name)})
    if estimates := _earlier_estimates(new, known):
        return Match(known=known, is_same=True, is_own=True, estimates=estimates)
    names = _differing(new.settings, old.settings)
    if known.is_of_this_job and is_in_order and not known.has_ended:  # a script may take its seed from the clock
        names = [it for it in names if not _OF_SEED.search(it) or not _is_same_folder(new, old)]
    settings = listed([f"{it} is {new.settings[it]} and not {old.settings[it]}" for it in names]) if names else ""
    if is_edited or not known.is_of_this_job:
        # The script may skip the trainings that it had finished, so the interrupted one comes earlier.
        is_moved = not (known.has_ended or settings or _differing(new.details, old.details))
        is_same = old.output == new.output and (is_in_order or is_moved) and asks_newest
        return Match(known=known, is_same=is_same, difference=settings or edited)
    other = _other_than_ended(new, known) if known.has_ended else _other_than_interrupted(new, old)
    # At another size, a script may also scale its learning rate. A restore sets that back, but not all else.
    may_scale = is_resized and is_in_order and not (known.has_ended and old.output != new.output)
    is_same = not other and (not settings or (may_scale and not any(map(_NOT_RESTORED.match, names))))
    return Match(known=known, is_same=is_same, is_own=is_same, difference=settings or other)


def _other_item(new: Identity, known: Known) -> str:
    """Return the item by which the new training is another turn of the script's loops. Empty: there is none.

    Rule "Same call": A saved step serves only a training whose enclosing `for` statements are at equal items.
    Why: A sweep that skips its finished runs gives their order and their folder to the next one, which may differ only
    in a function or a name.
    Checked in tests/rescue/unit/worker/identity/test_items.py.
    """
    old = known.identity
    if new.items is None or old.items is None:
        return ""
    if len(new.items) != len(old.items):
        is_edited = old.script != new.script  # a person may have added or removed a loop
        return "" if is_edited else f"its loops are at {_listed_items(new.items)} and not at {_listed_items(old.items)}"
    may_draw_seed = not known.has_ended and old.order == new.order and _is_same_folder(new, old)
    for present, saved in zip(new.items, old.items, strict=True):
        if not (present.equals(saved) or (may_draw_seed and present.may_be_drawn(saved))):
            return f"its loop has `{present.variable}` at {present.text} and not at {saved.text}"
    return ""


def exempt_items(new: Identity, match: Match) -> list[str]:
    """Return the loop variables whose values differ from those of the continued training, as times and seeds may."""
    present_items = new.items or ()
    saved_items = _known_of(match).identity.items or ()
    if len(present_items) != len(saved_items):
        return []
    pairs = zip(present_items, saved_items, strict=True)
    return [present.variable for present, saved in pairs if present.digest != saved.digest and "#" not in present.text]


def _listed_items(items: Sequence[Item]) -> str:
    return listed([item.text for item in items]) if items else "no item"


def _earlier_estimates(new: Identity, known: Known) -> dict[str, int]:
    """Return `Match.estimates` if a restart has only estimated the length of the interrupted training again.

    A script that skips a stage or a trial gives its order to the next one. So the call and the data must agree too.
    """
    old = known.identity
    is_interrupted = known.is_of_this_job and known.is_of_this_submission and known.has_state and not known.has_ended
    is_same_call = bool(new.call) and (new.call, new.order) == (old.call, old.order)
    return new.earlier_estimates(old) if is_interrupted and is_same_call and _is_same_folder(new, old) else {}


def _other_than_interrupted(new: Identity, old: Identity) -> str:
    """Return why `_match` must reject an unfinished training. A script that skips some may count only the rest."""
    names = _differing(new.details, old.details)
    if new.order == old.order:
        return _details(new, old) if any(it.startswith(COUNTER) and not _OF_SEED.search(it) for it in names) else ""
    return _other_beginning(new, old) if all(it.startswith(COUNTER) for it in names) else _details(new, old)


def _other_than_ended(new: Identity, known: Known) -> str:
    """Return why `_match` must reject a finished training, whose result would replace all steps. Empty: no reason."""
    old = known.identity
    if _differing(new.details, old.details):
        return _details(new, old)
    if new.layers != old.layers:
        return "its layers have other classes or settings"
    if not known.shares_call and _follows_skipped_loops(new, old):
        new = replace(new, output=old.output)
    if not _is_same_folder(new, old):
        return "it has another folder"
    if new.world_size != old.world_size and new.first_elements and new.first_elements == old.first_elements:
        new = replace(new, weights=old.weights)
    if new.first_elements in known.earlier_weights:  # the script has loaded one of its checkpoints
        new = replace(new, weights=old.weights)
    if new.weights != old.weights and SHARDED in known.final_weights:
        return "it begins with other weights"
    if new.weights != old.weights and new.weights in known.final_weights:
        return "it begins with the weights with which that one has ended"
    return _other_beginning(new, old)


def _follows_skipped_loops(new: Identity, old: Identity) -> bool:
    """Return whether a loop has a lower number only because the script has skipped earlier turns of its `for`."""
    is_same_turn = bool(new.call) and new.call == old.call and any(name.startswith(COUNTER) for name in new.details)
    is_renumbered = new.order < old.order and _LOOP_NUMBER.sub("", new.output) == _LOOP_NUMBER.sub("", old.output)
    return is_same_turn and is_renumbered


def _is_same_folder(new: Identity, old: Identity) -> bool:
    return _STAMPED.sub("", new.output) == _STAMPED.sub("", old.output)


def _other_beginning(new: Identity, old: Identity) -> str:
    is_other = new.output != old.output and new.weights != old.weights
    return "it has another folder, and begins with other weights" if is_other else ""


def _differing(new: Mapping[str, str], old: Mapping[str, str]) -> list[str]:
    return [name for name, it in new.items() if old.get(name, it) != it]


def _details(new: Identity, old: Identity) -> str:
    return f"it has other {listed(_differing(new.details, old.details))}"


def _known_of(match: Match) -> Known:
    assert match.known is not None
    return match.known


def _kind(new: Identity, match: Match) -> tuple[bool, ...]:
    """Return the first keys of `_likeness`. The training that `--rescue-from` names comes before its other runs."""
    known = _known_of(match)
    is_named = known.is_named_itself and known.identity.order == new.order
    return match.is_same, match.is_own, is_named, not match.difference, not match.estimates


def _likeness(new: Identity, match: Match) -> tuple[int, ...]:
    """Return the key by which `recognise` chooses among several matches. The greatest one gives its steps."""
    known = _known_of(match)
    old = known.identity
    return (
        *_kind(new, match),
        not _differing(new.details, old.details),
        _LOOP_NUMBER.sub("", old.output) == _LOOP_NUMBER.sub("", new.output),
        bool(new.call) and old.call == new.call,
        old.weights == new.weights,
        old.output == new.output,
        old.order == new.order,
        known.is_begun,
        known.has_rescue,
        known.written_ns,
    )
