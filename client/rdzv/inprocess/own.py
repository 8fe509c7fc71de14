"""What belongs to one rank: declared values, loaders, generators, the default generators, and buffers like the
statistics of BatchNorm."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DistributedSampler

from rdzv.compat import torch_private
from rdzv.inprocess import advice, contents, loaders, transfer
from rdzv.inprocess.copies import Copy
from rdzv.state import generators
from rdzv.state.declared_values import PerRank as PerRank  # stored pickles name it here
from rdzv.state.declared_values import Resize
from rdzv.state.generators import States, generator_functions
from rdzv.state.tensors import CONSTANT, bytes_of
from rdzv.state.values import copied, fill_content, read_content

# The items of a copy. Checkpoints have them, so these names must not change.
VALUE = "value/"  # + its name
TENSOR = "tensor/"  # + the name of its value + / + its number: a large one, so that it is sent only if it changes
RESUME = "resume/"  # + library: the default generators when the script resumes
BEGIN = "begin/"  # + library: the default generators when the step begins. Empty: as in RESUME. Missing: not known
BUFFERS = "buffers"


@dataclass(frozen=True, slots=True)
class _Large:
    """Stands for a large tensor in a content."""

    number: int


def part(copy: Mapping[str, bytes], prefix: str) -> dict[str, bytes]:
    """Return the items that begin with this prefix, by the rest of their names."""
    return {name.removeprefix(prefix): item for name, item in copy.items() if name.startswith(prefix)}


def random_items(resume: States, begin: States | None) -> Copy:
    items = {RESUME + name: state for name, state in resume.items()}
    return items | {BEGIN + name: b"" if it == resume.get(name) else it for name, it in (begin or {}).items()}


def begin_states(copy: Copy) -> States:
    return {name: state or copy[RESUME + name] for name, state in part(copy, BEGIN).items()}


def items_of(copy: Copy, name: str) -> Copy:
    """Return the items of one value."""
    return {key: item for key, item in copy.items() if key == VALUE + name or key.startswith(f"{TENSOR}{name}/")}


def content_of(copy: Copy, name: str) -> Any:
    tensors = part(copy, f"{TENSOR}{name}/")

    def whole(content: Any) -> Any:
        if isinstance(content, _Large):
            return pickle.loads(tensors[str(content.number)])
        if isinstance(content, dict):
            content.update({key: whole(it) for key, it in content.items() if type(it) not in CONSTANT})
        return type(content)(map(whole, content)) if type(content) in (list, tuple) else content

    content = pickle.loads(copy[VALUE + name])
    return whole(content) if tensors else content


class RankState:
    """The values of a state that belong to this worker's rank. `holder` has all values by name."""

    def __init__(self, holder: MutableMapping[str, Any], before_fetch: Callable[[], None]) -> None:
        self.declared: dict[str, Resize | None] = {}
        self.positions: dict[str, loaders.Position] = {}
        self.buffers: dict[tuple[str, str], tuple[torch.nn.Module, str]] = {}
        self.resume_states: States = {}  # until the first step after a recovery
        self._holder = holder
        self._before_fetch = before_fetch
        self._generators: set[str] = set()
        self._encoded: dict[str, tuple[torch.Tensor, tuple[int, int], bytes]] = {}  # large tensors, by item

    @property
    def names(self) -> set[str]:
        return {*self.declared, *self.positions, *self._generators} & self._holder.keys()

    def notice(self, name: str, value: Any) -> None:
        """Record what kind of object a name has got."""
        if not loaders.is_loader(value):
            self.positions.pop(name, None)
        elif name not in self.positions or self.positions[name].loader is not value:
            self.positions[name] = loaders.Position(value, self._before_fetch, self._resumed)
        if generator_functions(value) is None:
            self._generators.discard(name)
        else:
            self._generators.add(name)

    def adopt(self, names: Sequence[str]) -> None:
        """Treat values as declared, because other workers or a checkpoint do."""
        self.declared.update(dict.fromkeys(set(names) - self.names))

    def _resumed(self) -> None:
        generators.put(self.resume_states)

    def content(self, name: str) -> Any:
        return self.positions[name].read() if name in self.positions else read_content(self._holder[name])

    def read(self) -> Copy:
        """Return the items of all values and buffers."""
        copy: Copy = {}
        for name in self.names:
            copy |= self._encode(name, self.content(name))
        if self.buffers:
            tensors = [getattr(module, name) for module, name in self.buffers.values()]
            together = torch.cat([transfer.as_bytes(it.detach()).to(tensors[0].device) for it in tensors])
            sizes = [it.nbytes for it in tensors]
            copy[BUFFERS + "/names"] = contents.encode(list(zip(self.buffers, sizes, strict=True)))
            copy[BUFFERS] = bytes_of(together)
        return copy

    def _encode(self, name: str, content: Any) -> Copy:
        copy: Copy = {}

        def keep(tensor: torch.Tensor) -> Any:
            item, stamp = f"{TENSOR}{name}/{len(copy)}", torch_private.stamp(tensor)
            if item not in self._encoded or self._encoded[item][1] != stamp:
                self._encoded[item] = tensor, stamp, contents.encode(tensor)  # the tensor keeps its address taken
            copy[item] = self._encoded[item][2]
            return _Large(len(copy) - 1)

        try:
            structure = contents.encode(copied(content, keep))
        except (pickle.PicklingError, TypeError, AttributeError) as error:
            raise TypeError(f"state.{name} cannot be sent to other workers: {error}") from error
        return {VALUE + name: structure, **copy}

    def put(self, name: str, content: Any) -> None:
        if name in self.positions:
            self.positions[name].put(content)
        else:
            self._holder[name] = fill_content(self._holder.get(name), content)

    def put_buffers(self, copy: Copy) -> None:
        if not copy.get(BUFFERS):
            return
        together, at = torch.frombuffer(bytearray(copy[BUFFERS]), dtype=torch.uint8), 0
        for (owner, path), size in pickle.loads(copy[BUFFERS + "/names"]):
            if owner in self._holder:
                module, _, name = path.rpartition(".")
                self.buffers[owner, path] = self._holder[owner].get_submodule(module), name
                buffer = self._holder[owner].get_buffer(path)
                fill_content(buffer, together[at : at + size].clone().view(buffer.dtype).reshape(buffer.shape))
            at += size

    def put_resized(self, copies: Sequence[Copy], rank: int, size: int, give: Callable[..., None]) -> None:
        """Fill the values from the copies of another number of ranks."""
        for name in sorted(part(copies[0], VALUE)):
            is_same = all(items_of(copy, name) == items_of(copies[0], name) for copy in copies)
            if (resize := self.declared.get(name)) is not None:
                self.put(name, resize([content_of(copy, name) for copy in copies], rank, size))
            elif rank < len(copies):
                self.put(name, content_of(copies[rank], name))
            elif is_same or name in self.positions:
                self.put(name, content_of(copies[0], name))
            if resize is None and not is_same and name not in self._generators:
                give(advice.NO_RESIZE, name=name, old=len(copies), new=size)

    def follow_rank(self, old: tuple[int, int], new: tuple[int, int], give: Callable[..., None]) -> None:
        """Let the samplers of loaders follow this process from one rank and world size to another."""
        for name, position in self.positions.items():
            sampler = getattr(position.loader, "sampler", position.loader)
            if isinstance(sampler, DistributedSampler) and (sampler.rank, sampler.num_replicas) == old:
                if old[1] == new[1]:
                    sampler.rank = new[0]
                else:
                    give(advice.OTHER_SAMPLER, name=name, rank=old[0], size=old[1], new_rank=new[0], new_size=new[1])
