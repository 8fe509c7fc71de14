"""Fill sharded tensors (DTensors) from the parts that workers have, also if these were split in another way."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import torch
import torch.distributed as dist

from rdzv.inprocess.transfer import Path, PendingMessages, Route, Tensors, as_bytes, name_of
from rdzv.state.shards import Region, covers, cut, overlap, shard_of


@dataclass(frozen=True, slots=True)
class Part:
    """A shard without its elements. Workers of all releases send this class to each other."""

    size: tuple[int, ...]  # of the whole tensor
    dtype: torch.dtype
    region: Region


Parts: TypeAlias = dict[Path, Part]


def parts_of(tensors: Tensors) -> Parts:
    """Return which parts of these DTensors are in this process."""
    shards = {path: shard_of(name_of(path), tensor) for path, tensor in tensors.items()}
    return {path: Part(it.shape, it.local.dtype, it.region or ()) for path, it in shards.items()}


def incomplete(offers: Iterable[Parts]) -> list[Path]:
    """Return the tensors that all workers together do not have as a whole."""
    found: dict[Path, list[Part]] = defaultdict(list)
    for parts in offers:
        for path, part in parts.items():
            found[path].append(part)
    return [path for path, parts in found.items() if not covers((it.region for it in parts), parts[0].size)]


def exchange(wanted: Tensors, own: Tensors, offers: Sequence[Parts], route: Route) -> None:
    """Fill the DTensors `wanted` of all workers from the parts in `offers`, which is sorted by rank. `own`: the tensors
    of this worker's parts. `route`: of any source. Raises ValueError if a tensor has changed."""
    me, mine, device = dist.get_rank(), parts_of(wanted), route.device
    places = {path: tensor.to_local() for path, tensor in wanted.items()}
    needed = _needed(mine, offers, me)
    asked: list[list[list[tuple[Path, Region]]]] = [[] for _ in offers]
    dist.all_gather_object(asked, [regions if rank != me else [] for rank, regions in enumerate(needed)])
    calls, copies = [], []
    for rank, regions in enumerate(needed):
        for tag, (path, region) in enumerate(regions):
            place = cut(places[path], mine[path].region, region)
            if rank == me:
                place.copy_(cut(own[path], offers[me][path].region, region))
                continue
            is_direct = place.is_contiguous() and place.device.type == device.type
            received = place if is_direct else torch.empty(place.shape, dtype=place.dtype, device=device)
            copies.append((place, received))
            calls.append(dist.P2POp(dist.irecv, as_bytes(received), rank, tag=tag))
    for rank, by_source in enumerate(asked):
        for tag, (path, region) in enumerate(by_source[me]):
            sent = cut(own[path], offers[me][path].region, region).to(device).contiguous()
            calls.append(dist.P2POp(dist.isend, as_bytes(sent), rank, tag=tag))
    works = dist.batch_isend_irecv(calls) if calls else []
    if device.type == "cuda":
        for work in works:
            work.wait()  # lets the stream of this thread wait
    else:
        route.wait(PendingMessages(works))
    for place, received in copies:
        if received is not place:
            place.copy_(received)


def _needed(mine: Parts, offers: Sequence[Parts], me: int) -> list[list[tuple[Path, Region]]]:
    """Return which regions of which tensors this worker needs, by the rank that gives them."""
    owners: dict[Path, dict[Part, list[int]]] = defaultdict(dict)
    for rank, parts in enumerate(offers):
        for path, part in parts.items():
            owners[path].setdefault(part, []).append(rank)
    needed: list[list[tuple[Path, Region]]] = [[] for _ in offers]
    for path, part in mine.items():
        for other, ranks in owners[path].items():
            if (other.size, other.dtype) != (part.size, part.dtype):
                raise ValueError(f"{name_of(path)} was {other.dtype} {other.size}, and is {part.dtype} {part.size} now")
            if (region := overlap(part.region, other.region)) is not None:
                needed[me if me in ranks else ranks[me % len(ranks)]].append((path, region))
    return needed
