"""Record which tensors overlap although the next process would make them apart, and join them there again.

These are new tensors, and named ones that have moved; see aliases.py. Each of them carries its own elements. A *block*
only has their places in one piece of memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import product
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue.observer import spans
from rdzv.rescue.observer.aliases import Owners
from rdzv.rescue.observer.codec import SHARES_MEMORY, Encoder, Uncarried
from rdzv.rescue.observer.decoding import Decoder
from rdzv.rescue.observer.spans import Layout, SpanIndex
from rdzv.state import tensors


class Block(NamedTuple):
    """Tensors in one piece of memory. A capture stores this as a list."""

    owner: Any  # a result of `Encoder.reference`. None: a restore allocates the memory
    size: int  # in bytes
    device: str
    named: dict[str, list[Any]]  # the layouts by name
    new: dict[str, list[Any]]  # the same by key


def find(owners: Owners, new: Mapping[str, Tensor], encoder: Encoder) -> tuple[list[list[Any]], list[str]]:
    """Return the blocks of the moved tensors and these new ones, and the names of those that no block can describe."""
    if _are_all_apart(owners, SpanIndex(new)):
        return [], []
    moved = {name: tensor for name, tensor in owners.moved.tensors.items() if not owners.is_unsteady(name)}
    loose = {**moved, **new}
    found: list[Block] = []
    undescribed = []

    def add(reference: Any, origin: int, members: Mapping[str, Tensor]) -> None:
        end = max(tensor.data_ptr() + spans.bytes_spanned(tensor) for tensor in members.values())
        block = Block(reference, end - origin, next(iter(members.values())).device.type, {}, {})
        for name, tensor in members.items():
            (block.new if name in new else block.named)[name] = spans.layout_of(tensor, origin)
        owners.once_shared.update(block.named)
        found.append(block)

    index = SpanIndex(loose)
    if index.meets(owners.fixed) or index.meets(owners.of_moments):
        for name, tensor in list(loose.items()):
            if name in owners.moments:
                continue
            if (owner := owners.find(tensor, with_moved=False)) is not None:
                add(encoder.reference(owner), owner.local.data_ptr(), {name: loose.pop(name)})
            elif owners.overlaps_state(tensor):
                undescribed.append(name)
        index = SpanIndex(loose)
    separated = owners.once_shared.intersection(moved, loose).difference(*index.groups)
    for group in (*index.groups, *([name] for name in sorted(separated))):
        start = loose[group[0]].data_ptr()
        alignment = max(loose[name].element_size() for name in group)
        add(None, start - start % alignment, {name: loose[name] for name in group})
    return list(map(list, found)), undescribed


def _are_all_apart(owners: Owners, new: SpanIndex[str]) -> bool:
    """Return quickly whether there is no block, as in most steps."""
    if new.groups or owners.moved.groups or not owners.once_shared.isdisjoint(owners.moved.tensors):
        return False
    pairs = product((new, owners.moved), (owners.fixed, owners.of_moments))
    return not (new.meets(owners.moved) or any(loose.meets(fixed) for loose, fixed in pairs))


def stored_in(captures: Iterable[Mapping[str, Any]]) -> list[Block]:
    return [Block(*fields) for capture in captures for fields in capture.get("blocks", ())]


def join(found: list[Block], owners: Owners, decoder: Decoder) -> dict[str, str]:
    """Move the named tensors into their blocks, and give the decoder the places of the new ones.

    Return the tensors that stay apart, with the reason.
    """
    if not found:
        return {}
    present = SpanIndex({**owners.fixed.tensors, **owners.moved.tensors})
    partners = {name: group for group in map(set, present.groups) for name in group}
    lost: dict[str, str] = {}
    for block in found:
        try:
            members = {name: owners.named[name] for name in block.named}
            if not _is_joined(block, members, partners):
                _join(block, members, decoder)
        except (Uncarried, KeyError, ValueError):
            log_swallowed()
            lost |= dict.fromkeys([*block.named, *block.new], SHARES_MEMORY)
    return lost


def _is_joined(block: Block, members: Mapping[str, Tensor], partners: Mapping[str, set[str]]) -> bool:
    """Return whether the tensors of a block without an owner have their places, and share them with no others."""
    if block.owner is not None or block.new:
        return False
    first = next(iter(members))
    origin = members[first].data_ptr() - Layout(*block.named[first]).offset
    layouts = {name: spans.layout_of(tensor, origin) for name, tensor in members.items()}
    return layouts == block.named and partners.get(first, {first}) == members.keys()


def _join(block: Block, members: Mapping[str, Tensor], decoder: Decoder) -> None:
    if block.owner is None:
        memory = torch.empty(block.size, dtype=torch.uint8, device=block.device)
    else:
        memory = decoder.memory_of(block.owner)
    views = {name: spans.view_in(memory, Layout(*layout)) for name, layout in (block.named | block.new).items()}
    if any((views[name].shape, views[name].dtype) != (tensor.shape, tensor.dtype) for name, tensor in members.items()):
        raise Uncarried(SHARES_MEMORY)
    for key in block.new:
        decoder.placed[key] = views[key].zero_() if block.owner is None else views[key]
    for name, tensor in members.items():
        if block.owner is None:
            tensors.put_elements(views[name], tensor)
        if not spans.is_same_view(tensor, views[name]):
            tensor.data = views[name]
