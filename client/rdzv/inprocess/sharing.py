"""Give the newest state to the workers of a new process group."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from rdzv.inprocess import advice, lint, own, transfer, wrappers
from rdzv.inprocess.channel import Channel
from rdzv.inprocess.copies import Copies, Copy, Table
from rdzv.inprocess.errors import StateLostError
from rdzv.inprocess.newest import newest, waves
from rdzv.inprocess.tracker import Tracker, nothing
from rdzv.state.exchange import Gather
from rdzv.state.nccl import confirm_collectives
from rdzv.state.values import has_state_dict, read_content

DESCRIBED = "_described"  # sent beside the values


@dataclass(frozen=True, slots=True)
class Shared:
    """The workers of a round, by what they brought with them. Ranks are sorted."""

    newcomers: tuple[int, ...]
    survivors: tuple[int, ...]
    committed: int  # the greatest step, which all have now


@dataclass(frozen=True, slots=True)
class GroupWorker:
    """This worker in a new group."""

    has_state: bool  # it has shared a state before
    device: torch.device  # where the group's tensors must be
    # Returns the channel for the copies, or why there is none. All workers call it at the same time.
    open_channel: Callable[[], Channel | str]
    check: Callable[[], None] = nothing  # raises an exception if the round is over
    round: object = field(default_factory=object)
    keeps_copies: bool = True  # it can survive others


@dataclass(frozen=True, slots=True)
class _Offer:
    """What a worker has, besides its step."""

    keeps_copies: bool
    is_present: bool  # it has had another group in this round
    is_cut: bool  # its last step counts, but has not reached the end of its block
    number: int  # of its last group
    age: tuple[int, int] | None  # of its table for the greatest step
    digests: dict[str, bytes]


def share(tracker: Tracker | None, member: GroupWorker) -> Shared:
    """Give the newest state to all workers of the default process group, and return who was new. Raises StateLostError
    if no survivor has a whole state."""
    found, were_loaded = _steps(tracker, member)
    survivors = tuple(rank for rank, (_, old) in enumerate(found) if old)
    newcomers = tuple(rank for rank, (_, old) in enumerate(found) if not old)
    if tracker is None:
        return Shared(newcomers, survivors, -1)
    wrappers.watch()
    tracker.leave_group()
    if max(found[rank][0] for rank in survivors or newcomers) < 0:
        raise StateLostError("the round broke while all workers changed their state: go on from a checkpoint")
    greatest = found[newest(found)][0]
    if tracker.round != member.round:
        _leave_round(tracker)
    remade = {name: tracker.holder.pop(name) for name in tracker.remade.names}
    tracker.remade.set_aside(remade, found[dist.get_rank()][0], greatest)
    tracker.remade.were_loaded, tracker.check = were_loaded, member.check
    _share(tracker, member, found)
    tracker.round = member.round
    return Shared(newcomers, survivors, greatest)


def _steps(tracker: Tracker | None, member: GroupWorker) -> tuple[list[tuple[int, bool]], bool]:
    """Return the step of each rank (-1: torn) and whether it is a survivor, and whether any has called `load`."""
    if tracker is not None and not tracker.guard.is_whole and tracker.remade.give_up():
        tracker.guard.is_whole = True
    step = tracker.holder["step"] if tracker is not None and tracker.guard.is_whole else -1
    were_loaded = tracker is not None and tracker.remade.were_loaded
    mine = torch.tensor([step, member.has_state, were_loaded], dtype=torch.int64).to(member.device)
    all_of_them = [torch.empty_like(mine) for _ in range(dist.get_world_size())]
    dist.all_gather(all_of_them, mine)
    confirm_collectives(member.check)
    rows = [it.tolist() for it in all_of_them]
    return [(step, bool(old)) for step, old, _ in rows], any(row[2] for row in rows)


def _leave_round(tracker: Tracker) -> None:
    """Go back to the resume point. This worker knows its own values there better than the table of the last exchange
    does, so they replace those."""
    if tracker.place is None:
        for position in tracker.own.positions.values():
            position.forget_iteration()
        tracker.forget_resume_point()
    elif tracker.round is not None and tracker.guard.is_whole:
        tracker.left = tracker.place[0], tracker.holder["step"], tracker.number, tracker.copy()
    tracker.round = None  # its values may change before the next group is complete
    tracker.go_back()


def _behind(found: Sequence[tuple[int, bool]], source: int) -> list[int]:
    return [rank for rank, (step, old) in enumerate(found) if rank != source and (not old or step < found[source][0])]


def _share(tracker: Tracker, member: GroupWorker, found: Sequence[tuple[int, bool]]) -> None:
    rank, size, greatest = dist.get_rank(), len(found), found[newest(found)][0]
    gather = Gather(member.device, partial(confirm_collectives, member.check))
    table = next((it for it in reversed(tracker.tables) if it.step == greatest), None)
    is_start = not any(old for _, old in found) and len({step for step, _ in found}) == 1 and size > 1
    mine = _Offer(
        member.keeps_copies,
        tracker.round is not None,
        tracker.guard.is_cut,
        tracker.number,
        None if table is None else table.age,
        tracker.digests(with_weights=False) if is_start else {},
    )
    offers: list[_Offer] = [pickle.loads(it) for it in gather(pickle.dumps(mine))]
    channel = _open_channel(tracker, member, gather) if any(offer.keeps_copies for offer in offers) else None
    if any(it == (greatest, True) and not offer.is_cut for it, offer in zip(found, offers, strict=True)):
        found = [(step - offer.is_cut, old) for (step, old), offer in zip(found, offers, strict=True)]
    source = newest(found)
    if offers[source].is_cut:
        tracker.give(advice.CUT, step=greatest)
    _report_differences(tracker, [offer.digests for offer in offers], source)
    is_present = all(offer.is_present for offer in offers)
    copies = None if is_present else _newest_copies(tracker, table, offers, member, gather)
    if copies is not None:
        tracker.own.adopt(list(own.part(copies[0], own.VALUE)))
    # Without copies, a worker that is behind can get only the values of another rank.
    lends = copies is None and any(step < greatest for step, _ in found)
    for name in sorted(tracker.own.declared.keys() | tracker.own.positions.keys()) if lends else ():
        tracker.give(advice.NO_COPY, name=name, step=greatest, rank=source)
    _send_to_all_behind(tracker, member, found, source, lends=lends)
    tracker.guard.is_cut = False
    if tracker.place is not None:
        tracker.own.follow_rank(tracker.place, (rank, size), tracker.give)
    tracker.place = rank, size
    if copies is not None:
        tracker.take_over(copies, rank, size)
    elif not is_present:
        _keep_own(tracker, greatest)
    number = max(offer.number for offer in offers) + 1
    tracker.join_group(None if channel is None else Copies(number, rank, channel))
    tracker.number, tracker.left = number, None


def _open_channel(tracker: Tracker, member: GroupWorker, gather: Gather) -> Channel | None:
    """Return None if any worker has no channel. A job with NCCL may run where gloo cannot connect."""
    channel = member.open_channel()
    errors = [it for it in gather(channel.encode() if isinstance(channel, str) else b"") if it]
    if errors:
        tracker.give(advice.NO_CHANNEL, error=errors[0].decode())
    if isinstance(channel, str) or errors:
        return None
    channel.start()
    return channel


def _keep_own(tracker: Tracker, step: int) -> None:
    """Go on with this worker's own values, because no worker has those of all ranks."""
    if tracker.left is not None and tracker.left[1] == step:
        tracker.take_over([tracker.left[3]], 0, 1)
    else:
        tracker.forget_resume_point()


def _report_differences(tracker: Tracker, digests: Sequence[dict[str, bytes]], source: int) -> None:
    """Deal with undeclared values that differ at the start. An object with a state is a reader or the like, and a plain
    value is rather a seed or a name that each process has chosen."""
    for name in lint.differing(digests):
        if has_state_dict(tracker.holder.get(name)):
            tracker.own.adopt([name])
            tracker.give(advice.KEPT_APART, name=name)
        else:
            tracker.give(advice.EQUALISED, name=name, rank=source)


def _newest_copies(
    tracker: Tracker, table: Table | None, offers: Sequence[_Offer], member: GroupWorker, gather: Gather
) -> list[Copy] | None:
    """Return the copies of all earlier ranks at the greatest step. None: no worker has them."""
    ages = [(offer.age, -rank) for rank, offer in enumerate(offers) if offer.age is not None]
    if not ages:
        return None
    age, holder = max(ages)
    route = transfer.Route(-holder, member.device, member.check)
    step, copies = transfer.send_structure((table.step, table.copies()) if table and route.is_source else None, route)
    copies, left, mine = list(copies), tracker.left, {}
    if left is not None and left[1:3] == (step, age[0]) and left[3] != copies[left[0]]:
        mine = {left[0]: left[3]}
    for corrections in map(pickle.loads, gather(pickle.dumps(mine))):
        for rank, copy in corrections.items():
            copies[rank] = copy
    tracker.tables = [Table(age, step, copies)]  # the holder may die before the next exchange
    return copies


def _send_to_all_behind(
    tracker: Tracker, member: GroupWorker, found: Sequence[tuple[int, bool]], source: int, *, lends: bool
) -> None:
    rank, behind = dist.get_rank(), _behind(found, source)
    skipped = tracker.own.names if found[rank][0] == found[source][0] else set()
    for pairs in waves(len(found), source, behind):
        for sender, receivers in pairs:
            if rank == sender or rank in receivers:
                mine = {name: read_content(value) for name, value in tracker.shared().items()}
                if rank == sender:
                    mine[DESCRIBED] = tracker.describe()
                    mine |= {name: tracker.own.content(name) for name in tracker.own.names} if lends else {}
                receiver = receivers[0] if len(receivers) == 1 else None
                route = transfer.Route(sender, member.device, member.check, receiver, transfer.DIRECT_BYTES)
                _send(tracker, mine, route, keeps=rank != sender, skipped=skipped)


def _send(tracker: Tracker, mine: dict[str, Any], route: transfer.Route, *, keeps: bool, skipped: set[str]) -> None:
    """Send or receive contents. `mine`: those of this worker, in whose tensors they are received."""
    places: transfer.Tensors = {}
    structure = transfer.send_structure(transfer.split(mine, places), route)
    if keeps:
        tracker.guard.is_whole = False  # until everything has arrived
    tensors = transfer.send_tensors(structure, places, route, keeps=keeps)
    if keeps:
        confirm_collectives(route.check)
        received = transfer.fill(structure, tensors)
        described = received.pop(DESCRIBED)
        tracker.put({name: it for name, it in received.items() if name not in skipped}, described)
        tracker.guard.is_whole = True
