"""The parts of an export that need torch. Like a resume, they load only tensors and plain values."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor

from rdzv.rescue.observer import Elsewhere, StoredMembers, Uncarried, unpacked
from rdzv.rescue.saved.assembly import Assembly, NeedsScript, Pieces
from rdzv.rescue.saved.safetensors import whole_bytes
from rdzv.rescue.saved.shards import SavedShard, Source, bytes_of
from rdzv.rescue.storage.core.manifest import Names, Optimized, Part
from rdzv.rescue.worker.files import reading
from rdzv.rescue.worker.saved_step import RankRow, SavedStep
from rdzv.rescue.worker.stores.slots.image import unpacked_small
from rdzv.rescue.worker.tensor_keys import OTHER, Key
from rdzv.state import tensors, values
from rdzv.state.errors import Refused, reason


class Tensors(Source):
    """Tensors that are loaded or mapped."""

    def __init__(self, found: Mapping[Key, Tensor], names: Names | None = None) -> None:
        self._found = found
        self._names = names or Names()

    def names(self) -> Names:
        return self._names

    def table(self) -> list[Part]:
        table = []
        at = 0
        for key, tensor in self._found.items():
            if tensor.layout == torch.strided:
                dtype = str(tensor.dtype).removeprefix("torch.")
                table.append(Part(*key, dtype, True, tensor.shape, [0] * tensor.ndim, tensor.shape, at))
                at += tensor.nbytes
        return table

    def blocks(self, parts: Sequence[Part]) -> Iterator[tuple[int, memoryview]]:
        for part in parts:
            yield part.at, memoryview(tensors.bytes_of(self._found[part.name, part.key]))

    def bytes_to_read(self, parts: Sequence[Part]) -> int:
        return sum(map(bytes_of, parts))


class SmallState:
    """What one rank has saved beside its large tensors."""

    def __init__(self, saved: SavedStep) -> None:
        rows = saved.ranks.values() if isinstance(saved.ranks, Mapping) else saved.ranks
        small = RankRow.of(next(iter(rows))).small()
        self.step = saved.step
        self._members = StoredMembers(small["parts"] | ({} if saved.updated is None else unpacked(saved.updated)))
        self._tensors = tensors.unpack([*small["tensors"], *small["buffers"]])

    @staticmethod
    def in_shard(shard: SavedShard) -> SmallState:
        label = shard.label
        content = shard.body.read(label.small_at, (label.rows_at or label.end) - label.small_at)
        try:
            return SmallState(SavedStep.of(unpacked_small(content)))
        except Exception as error:  # its checksum is not read yet, and a damaged archive raises many kinds
            raise Refused(f"cannot read the shard of rank {label.ranks[0]}: {reason(error)}") from error

    def present_name(self, name: str, assembly: Assembly) -> str:
        """Return the name of what a layer has in the place of this tensor, and add a small one to the assembly."""
        layer, _, key = name.rpartition(".")
        value: Any = Elsewhere(name)
        for registry in ("_buffers", "_parameters"):
            value = self._mapping(Elsewhere(f"{layer}.{registry}")).get(key, value)
        if isinstance(value, Elsewhere):
            name = value.name
            small = self._tensors.get(name)
        else:
            name += "*"
            small = value
        if isinstance(small, Tensor) and name not in assembly.parts:
            assembly.add(Tensors({(name, OTHER): small.detach()}))
        return name

    def optimizer(self, name: str, groups: list[list[Optimized]]) -> dict[str, Any]:
        """Return its `state_dict()`, in which `Elsewhere` stands for the large tensors."""
        settings = self._members.of_list(f"{name}.param_groups")
        settings = settings or [Elsewhere(f"{name}.param_groups[{number}]") for number in range(len(groups))]
        new_states = self._mapping(Elsewhere(f"{name}.state"))
        state = {}
        param_groups = []
        count = 0
        for group, members in zip(groups, map(self._mapping, settings), strict=True):
            if not members:
                raise NeedsScript(f"the settings of {name} are not known")
            members.pop("param_names", None)
            param_groups.append(members | {"params": list(range(count, count + len(group)))})
            for number, optimized in enumerate(group, count):
                own = new_states.get(Elsewhere(optimized.weight), Elsewhere(f"{name}.state[{optimized.weight}]"))
                own = self._mapping(own) | {key: Elsewhere(tensor) for key, tensor in optimized.state.items()}
                if own:
                    state[number] = own
            count += len(group)
        return {"state": state, "param_groups": param_groups}

    def resolve(self, value: Any) -> Any:
        """Return the small tensor or the list that an `Elsewhere` stands for, and any other value as it is."""
        if not isinstance(value, Elsewhere):
            return value
        return self._tensors.get(value.name, self._members.of_list(value.name) or value)

    def _mapping(self, value: Any) -> dict[Any, Any]:
        try:
            return self._members.of_mapping(value.name) if isinstance(value, Elsewhere) else dict(value)
        except Uncarried as why:
            raise NeedsScript(str(why)) from None


def read_file(path: Path) -> tuple[Source, SmallState]:
    """Return the content of a survivor's file."""
    reading.verify(path)
    try:
        saved = SavedStep.of(reading.load(path))
    except (RuntimeError, ValueError, TypeError) as error:
        raise Refused(reason(error)) from error
    if saved.tensor_names is None:
        raise NeedsScript("an earlier release has saved it without the names of its weights")
    return Tensors(saved.tensors or {}, msgspec.json.decode(saved.tensor_names, type=Names)), SmallState(saved)


def keys_in(path: Path) -> list[str]:
    """Return the keys of the weights in a trainer's own file, without reading them. Raises what `torch.load` does."""
    content = torch.load(path, map_location="meta", weights_only=True, mmap=True)
    return list(content.get("state_dict", content))


class Checkpoint:
    """The file of `--optimizer`. All its tensors are in memory."""

    def __init__(
        self, models: Mapping[str, Mapping[str, Part]], optimizers: Mapping[str, Any], small: SmallState
    ) -> None:
        content: dict[str, Any] = {
            name: {key: Elsewhere(part.name) for key, part in entries.items()} for name, entries in models.items()
        }
        content |= _mapped(dict(optimizers), small.resolve)
        self._content = content | {"step": small.step}
        self.names: set[str] = set()
        _mapped(self._content, lambda value: self.names.add(value.name))

    def write(self, path: Path, assembly: Assembly, advance: Callable[[int], None]) -> None:
        whole = _assembled(assembly, self.names, advance)
        with path.open("xb") as file:
            try:
                torch.save(_mapped(self._content, lambda value: whole[value.name]), file)
            except RuntimeError as error:  # it hides the error of the file
                cause = error.__context__
                raise Refused(reason(cause if isinstance(cause, OSError) else error)) from error
            file.flush()
            os.fsync(file.fileno())


def _mapped(content: Any, replace: Callable[[Elsewhere], object]) -> Any:
    return values.mapped(content, Tensor.detach, lambda value: replace(value) if type(value) is Elsewhere else value)


def _assembled(assembly: Assembly, names: Collection[str], advance: Callable[[int], None]) -> dict[str, Tensor]:
    parts = {name: assembly.parts[name][0] for name in names}
    memory = {name: memoryview(bytearray(whole_bytes(part))) for name, part in parts.items()}

    def put(name: str, pieces: Pieces) -> None:
        for at, piece in pieces:
            memory[name][at : at + len(piece)] = piece

    def tensor_of(part: Part) -> Tensor:
        dtype = getattr(torch, part.dtype)
        flat = torch.frombuffer(memory[part.name], dtype=dtype) if whole_bytes(part) else torch.empty(0, dtype=dtype)
        return flat.view(tuple(part.whole))

    assembly.copy(names, put, advance)
    return {name: tensor_of(part) for name, part in parts.items()}
