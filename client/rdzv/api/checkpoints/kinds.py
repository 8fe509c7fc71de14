"""What a save is. The launcher's watcher passes what its workers have written, and a search what it has listed."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from rdzv.api.checkpoints import layouts, names
from rdzv.api.checkpoints.content import Content
from rdzv.api.checkpoints.files import Incomplete
from rdzv.api.checkpoints.layouts import Checkpoint


class Kind(enum.IntEnum):
    """A resume takes the greatest kind that it finds."""

    SIDE = 0  # predictions, averages and other files from which no training goes on
    PART = 1  # it is worth keeping, but no round can start from it alone
    LOOSE = 2  # weights that count only if the job has trained them. They may be a download or an export
    SPARE = 3  # a state beside the regular ones, such as the best one
    WEIGHTS = 4  # with the name of a checkpoint
    STATE = 5  # with an optimizer


class Saved(NamedTuple):
    kind: Kind
    checkpoint: Checkpoint
    lacks_path: bool = False  # it has several files, and shares their folder with other saves

    @property
    def path(self) -> Path:
        return self.checkpoint.path

    def lacks_path_at(self, world_size: int) -> bool:
        """Return whether no path stands for the whole save. Each node may see only the file of its own rank."""
        is_one_rank = not self.checkpoint.parts and world_size > 1 and names.is_shard(self.path.name)
        return self.lacks_path or is_one_rank


class Evaluated(NamedTuple):
    saves: list[Saved]  # without side files
    faults: dict[Path, Exception]  # of those that are torn, or not finished yet


def evaluate(entries: Mapping[Path, Content | Exception]) -> Evaluated:
    """Return the saves among these files and folders of known layouts. Each comes with its content, or with the reason
    why it has none. Raises OSError.

    Rule "What a save is": A folder with a row in LAYOUTS is a state. A file is what its content shows. Its name decides
    only between regular and spare saves, and about a content that shows nothing. Weights and an optimizer in two files
    are one save if they have the same number or the same folder of a step.
    Why: Names alone have made checkpoints of embeddings, and have hidden whole states.
    Checked in tests/api/unit/test_kinds.py.
    """
    result = Evaluated([], {})
    groups: dict[tuple[Path, int | None], list[Saved]] = defaultdict(list)
    torn: dict[tuple[Path, int | None], Exception] = {}
    for path, content in entries.items():
        found = _identified(path, content)
        if isinstance(found, Exception):
            result.faults[path] = found
            if _is_needed(path):
                torn[_place(path)] = found
        elif found.last_file != path:
            result.saves.append(Saved(_kind_of_folder(found), found))
        else:
            groups[_place(path)].append(Saved(_kind_of_file(found), found))
    for place, members in groups.items():
        for saved in _join(place[0], members, is_numbered=place[1] is not None):
            if (fault := _fault_of(saved, members, torn.get(place))) is not None:
                result.faults[saved.path] = fault
            elif saved.kind:
                result.saves.append(saved)
    return result


def _identified(path: Path, content: Content | Exception) -> Checkpoint | Exception:
    try:
        return content if isinstance(content, Exception) else layouts.identify(path, content)
    except (Incomplete, FileNotFoundError) as error:
        return error


def has_known_name(path: Path) -> bool:
    """Return whether a save is a checkpoint by its name or by that of its folder, and not only by its content."""
    return _has_name(path) or names.is_step_folder(_place(path)[0].name) or path.is_dir()


def _has_name(path: Path) -> bool:
    return names.is_plain(path.name) or names.is_checkpoint(names.stem(path.name) or "")


def _is_needed(path: Path) -> bool:
    """Return whether the other files of its place are no whole save without this one."""
    if names.is_aside(path.name) or names.is_data("", path.name):
        return False
    return names.is_companion(path.name) or names.is_shard(path.name) or names.is_step_folder(_place(path)[0].name)


def _place(path: Path) -> tuple[Path, int | None]:
    """Return what the files of one save share: a folder, and a number in their names."""
    folder = next((it for it in (path.parent, path.parent.parent) if names.is_step_folder(it.name)), None)
    if folder is not None and {*names.counters(path.name).values()} <= {*names.counters(folder.name).values()}:
        return folder, None
    return path.parent.parent if names.is_shard(path.parent.name) else path.parent, names.number(path.name)


def _kind_of_folder(found: Checkpoint) -> Kind:
    if found.content.is_lightning and not found.content.has_optimizer:
        return Kind.PART
    return Kind.SPARE if names.is_average(found.path.name) else Kind.STATE


def _kind_of_file(found: Checkpoint) -> Kind:
    path, content = found.path, found.content
    if names.is_dump(path.name):
        return Kind.SIDE
    if content.is_optimizer or (names.is_companion(path.name) and not (content.has_optimizer and content.has_weights)):
        return Kind.PART if content.has_optimizer or content.keys is None else Kind.SIDE
    if content.has_optimizer:
        is_untrained = content.step == 0 and not content.epoch and not any(names.counters(path.name).values())
        return Kind.SPARE if is_untrained or names.is_aside(path.name) else Kind.STATE
    if content.is_lightning:
        return Kind.PART  # Lightning refuses to resume from weights alone
    is_named = _has_name(path) and names.stem(path.name) is not None and not names.is_best(path.name)
    if names.is_average(path.name):
        return Kind.SIDE
    if content.has_weights:
        return Kind.WEIGHTS if is_named else Kind.LOOSE
    is_archive = content.keys is None and path.name.endswith(".tar") and not path.stem.endswith((".pt", ".pth"))
    is_cache = content.keys is not None and not found.position and (names.stem(path.name) or "").isdecimal()
    if not is_named or is_archive or is_cache or content.keys == () or names.is_data(path.parent.name, path.name):
        return Kind.SIDE
    return Kind.STATE if content.keys is None and names.is_plain(path.name) else Kind.WEIGHTS


def _join(folder: Path, members: list[Saved], *, is_numbered: bool) -> Iterator[Saved]:
    """Yield the saves of the files that share a place."""
    weights = [it for it in members if it.kind in (Kind.LOOSE, Kind.WEIGHTS) and not names.is_best(it.path.name)]
    states = [it for it in members if it.kind is Kind.STATE]
    optimizers = [it for it in members if it.kind is Kind.PART and not it.checkpoint.content.is_lightning]
    if weights:  # a state that shows no weights of its own has them beside it
        optimizers += [it for it in states if not it.checkpoint.content.has_weights and not _has_name(it.path)]
        states = [it for it in states if it not in optimizers]
    shards = [it for it in states or weights if names.is_shard(str(it.path.relative_to(folder)))]
    parts, named = [], []
    if len(shards) > 1 or (shards and names.is_step_folder(folder.name)):
        parts = shards if states else weights + optimizers
    elif _are_halves(states):
        parts = states
    elif not states and weights and optimizers:
        parts = weights + optimizers
        named = [it for it in weights if it.kind is Kind.WEIGHTS or (is_numbered and len(weights) == 1)]
    if parts:
        main = max(named or parts, key=lambda it: it.checkpoint.written_ns).checkpoint
        is_state = bool(states or optimizers)
        paths = [it.path for it in parts]
        if names.is_step_folder(folder.name):
            paths += [it.path for it in members if not it.kind]
        whole = replace(main, parts=tuple(paths), content=main.content._replace(has_optimizer=is_state))
        if not is_numbered and (not named or names.is_step_folder(folder.name)):
            position = next((it.checkpoint.position for it in parts if it.checkpoint.position), {})
            whole = replace(whole, path=folder, counters=names.counters(folder.name), position=position)
        yield Saved(Kind.STATE if is_state else Kind.LOOSE, whole, lacks_path=is_numbered and not named)
    for it in members:
        if it not in parts:
            counters = names.counters(folder.name) if names.is_numbered(folder.name) else {}
            yield it._replace(checkpoint=replace(it.checkpoint, counters=counters | it.checkpoint.counters))


def _are_halves(states: list[Saved]) -> bool:
    """Return whether these are the states of different models at one step, such as a generator and its critic."""
    if len(states) < 2 or any(names.is_plain(it.path.name) or not names.run_words(it.path.name) for it in states):
        return False
    first = states[0].checkpoint
    is_one_step = all(it.checkpoint.position == first.position for it in states)
    has_other_names = len({frozenset(names.run_words(it.path.name)) for it in states}) == len(states)
    has_alias = len({names.is_checkpoint(it.path.stem) for it in states}) > 1 or any(
        word in it.path.name for it in states for word in ("last", "latest", "final")
    )
    sizes = sorted(it.path.stat().st_size for it in states)
    return is_one_step and has_other_names and not has_alias and sizes[-1] > sizes[0] * 1.01 + 1024


def _fault_of(saved: Saved, members: list[Saved], torn: Exception | None) -> Exception | None:
    """Return why a save is not whole although its own files are. `torn`: the fault of another file of its place."""
    parts = saved.checkpoint.parts
    if torn is not None and (parts or saved.kind in (Kind.LOOSE, Kind.WEIGHTS) or names.is_shard(saved.path.name)):
        return torn
    steps = {it.path.name: it.checkpoint.content.step for it in members if it.path in parts and it.kind}
    known = {name: step for name, step in steps.items() if step is not None}
    if len(set(known.values())) > 1 and not names.counters(saved.path.name):
        return layouts.Overwritten(" and ".join(f"{name} is of step {step}" for name, step in list(known.items())[:2]))
    return None
