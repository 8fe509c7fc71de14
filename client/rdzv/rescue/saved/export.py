"""Choose the tensors of each model of a saved step, and publish them as files."""

from __future__ import annotations

import os
import re
import tempfile
from collections import deque
from collections.abc import Callable, Collection
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rdzv.api.publishing import flush
from rdzv.rescue.saved import safetensors
from rdzv.rescue.saved.assembly import Assembly, NeedsScript
from rdzv.rescue.saved.listing import InBucket, OnDisk
from rdzv.rescue.saved.shards import SavedShard, Source
from rdzv.rescue.storage.core.manifest import Part
from rdzv.rescue.worker.tensor_keys import OTHER, WEIGHT
from rdzv.state.errors import Refused
from rendezvousd.common.extras import install_command
from rendezvousd.common.whole_files import write_whole

if TYPE_CHECKING:
    from rdzv.rescue.saved.with_torch import SmallState


class Exported(NamedTuple):
    step: int
    lacking: list[str]  # keys of `state_dict()` that the step does not have
    uneven: list[str]  # see `Assembly`
    others: list[str]  # the owners of saved weights outside of the models, such as an average
    keys: set[str]  # of all models, with the lacking ones
    has_own_save: bool  # see `Names`
    lacks_config: bool  # of a model of Transformers. Only a folder has a place for it


def export(
    training: OnDisk | InBucket, target: Path, *, with_optimizer: bool, show: Callable[[int, int], None]
) -> Exported:
    """Write a new folder or file, whole or not at all. `show` gets the bytes that were just read, and their total."""
    _require_free(target)
    try:
        return _publish(_Step(training, show), target, with_optimizer=with_optimizer)
    except (OSError, MemoryError, _Unsupported):
        raise
    except Exception:  # the checksum of a file is known only at its end, and damage can look like any other error
        for shard in training.shards() if training.file() is None else ():
            deque(shard.blocks(()), maxlen=0)
        raise


class _Unsupported(NeedsScript):
    """The manifest shows this, which has its own checksum."""


def _publish(step: _Step, target: Path, *, with_optimizer: bool) -> Exported:
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".partial-", dir=target.parent) as temporary:
        written = Path(temporary, "export")
        if with_optimizer:
            step.write_checkpoint(written)
        else:
            written = step.write_weights(written, is_one_file=target.suffix == safetensors.ENDING)
        _require_free(target)
        written.rename(target)
    flush(target.parent)
    return step.result(is_folder=target.is_dir())


class _Step:
    def __init__(self, training: OnDisk | InBucket, show: Callable[[int, int], None]) -> None:
        self._show = show
        self._shards: list[SavedShard] = []
        self._small: dict[int, SmallState] = {}  # by the number of its source
        sources = self._open(training)
        self.number = self._shards[0].label.name.step if self._shards else self._small[0].step
        self._names = [source.names() for source in sources]
        if not all(names.models for names in self._names):
            raise _Unsupported("it has no names of its weights, as in earlier releases and under rescue_point()")
        if any(names.is_flattened for names in self._names):
            raise _Unsupported("it has the flat shards of ZeRO or FSDP1")
        self.assembly = Assembly(sources)
        self.lacking: list[str] = []
        self._models = self._find_models()

    def result(self, *, is_folder: bool) -> Exported:
        return Exported(
            step=self.number,
            lacking=self.lacking,
            uneven=sorted(self.assembly.uneven),
            others=self._others(),
            keys={key for entries in self._models.values() for key in entries}.union(self.lacking),
            has_own_save=self._names[0].has_own_save,
            lacks_config=bool(self._names[0].configs) and not is_folder,
        )

    def _others(self) -> list[str]:
        """An average may be a module, a list or a dictionary. Its tensors have the shapes of the model's."""
        exported = {part.name: tuple(part.whole) for entries in self._models.values() for part in entries.values()}
        shapes = set(exported.values())
        of_models = tuple(f"{model}." for names in self._names for model in names.models)
        by_root: dict[str, list[list[str]]] = {}
        for name, (part, *_) in self.assembly.parts.items():
            is_weight = part.key == WEIGHT or (part.key == OTHER and tuple(part.whole) in shapes)
            if is_weight and name not in exported and not name.startswith(of_models):
                path = re.sub(r"[@^*]|<\w+>|\[.*", "", name).strip(".").split(".")
                by_root.setdefault(".".join(path[: 1 + (path[0] == "state")]), []).append(path)
        return [f"`{'.'.join(_common_start(paths))}`" for paths in by_root.values()]

    def write_weights(self, folder: Path, *, is_one_file: bool) -> Path:
        """Return what to publish."""
        names = {part.name for entries in self._models.values() for part in entries.values()}
        advance = self._prepare(names)
        folder.mkdir()
        with ExitStack() as stack:
            writer = safetensors.Writer(folder, self.number, stack)
            for name, entries in self._models.items():
                writer.add_model(self._file_name(name), entries)
            files = list(folder.iterdir())
            if is_one_file and len(files) > 1:
                raise Refused(f"it needs {len(files)} files, so name a folder")
            self.assembly.copy(names, writer.put, advance)
            writer.flush()
        for name, config in self._names[0].configs.items():
            prefix = f"{self._file_name(name.removeprefix('state.'))}." if len(self._models) > 1 else ""
            write_whole(folder / f"{prefix}config.json", config.encode(), is_durable=True)
        flush(folder)
        return files[0] if is_one_file else folder

    def _file_name(self, model: str) -> str:
        return re.sub(r"[^\w.\[\]-]", "_", model) if len(self._models) > 1 else "model"

    def write_checkpoint(self, path: Path) -> None:
        small = self._small_state(0)
        from rdzv.rescue.saved.with_torch import Checkpoint

        groups = self._names[0].optimizers
        if any(names.optimizers != groups for names in self._names):
            raise NeedsScript("its ranks have different optimizers")
        checkpoint = Checkpoint(self._models, {name: small.optimizer(name, groups[name]) for name in groups}, small)
        checkpoint.write(path, self.assembly, self._prepare(checkpoint.names))

    def _open(self, training: OnDisk | InBucket) -> list[Source]:
        file = training.file()
        if file is None:
            self._shards = training.shards()
            return [*self._shards]
        if str(file) != f"{training.path}.pt":
            raise Refused(f"it is the script's own checkpoint {file} already")
        _require_torch()
        from rdzv.rescue.saved.with_torch import read_file

        source, self._small[0] = read_file(file)
        return [source]

    def _find_models(self) -> dict[str, dict[str, Part]]:
        """The stages of a pipeline each have a part of a model's keys."""
        found: dict[str, dict[str, Part | None]] = {}
        for number, names in enumerate(self._names):
            for model, entries in names.models.items():
                known = found.setdefault(model.removeprefix("state."), {})
                known |= {key: self._part_of(name, number) for key, name in entries.items() if key not in known}
        self.lacking = [key for entries in found.values() for key, part in entries.items() if part is None]
        models = {model: {key: part for key, part in entries.items() if part} for model, entries in found.items()}
        if not any(models.values()):
            raise NeedsScript("it has no plain tensors of a model")
        return {model: entries for model, entries in models.items() if entries}

    def _part_of(self, name: str, source: int) -> Part | None:
        parts = self.assembly.parts
        if name not in parts or parts[name][0].key != WEIGHT:
            name = self._small_state(source).present_name(name, self.assembly)
        return parts[name][0] if name in parts else None

    def _small_state(self, source: int) -> SmallState:
        if source not in self._small:
            _require_torch()
            from rdzv.rescue.saved.with_torch import SmallState

            self._small[source] = SmallState.in_shard(self._shards[source])
        return self._small[source]

    def _prepare(self, names: Collection[str]) -> Callable[[int], None]:
        """Check that these tensors can be put together, and return the callback for the progress."""
        for name in sorted(names):
            if name not in self.assembly.parts:
                raise NeedsScript(f"only the script has {name}")
            self.assembly.require_whole(name)
        total = self.assembly.bytes_to_read(names)
        return lambda count: self._show(count, total)


def _common_start(paths: list[list[str]]) -> list[str]:
    columns = takewhile(lambda parts: len(set(parts)) == 1, zip(*paths, strict=False))
    return [parts[0] for parts in columns]


def _require_free(target: Path) -> None:
    if os.path.lexists(target):
        raise Refused(f"{target} exists")


def _require_torch() -> None:
    if find_spec("torch") is None:
        raise Refused(f"this export needs torch: {install_command('torch')}")
