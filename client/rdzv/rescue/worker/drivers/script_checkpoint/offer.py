"""Offer the snapshot of a rescue point to the script of the next round.

The script decides by itself whether and where it resumes, before it calls anything of ours. So the ranks search when
it has made its process group. The offer lasts until its first rescue point.
"""

from __future__ import annotations

import atexit
import io
import itertools
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch

from rdzv.api.checkpoints import placeholder
from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core import index, waiting
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import candidates, launcher_link, messages
from rdzv.rescue.worker.files import places
from rdzv.rescue.worker.files.patience import Patience
from rdzv.rescue.worker.saved_step import point_in
from rdzv.rescue.worker.stores.slots import bringing
from rdzv.rescue.worker.stores.slots.finding import AWAIT_S, Resumed, Search
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange
from rendezvousd.common.text import listed

_NUMBER = re.compile(r"\d+")


class _ThroughStore(Exchange):
    """A collective would use a GPU, which the script may not have chosen yet. Values are JSON, because the store can
    be open to the network."""

    _numbers = itertools.count()

    def first(self, text: str) -> str:
        return str(self.judged(text, lambda texts: [next(filter(None, texts), "")] * len(texts)))

    def judged(self, mine: Any, judge: Callable[[list[Any]], Sequence[Any]]) -> Any:
        store = torch_private.default_store()
        prefix = f"rdzv/rescue/offer/{next(self._numbers)}"
        limit = timedelta(seconds=2 * AWAIT_S)
        own = f"{prefix}/{exchange.rank()}"
        store.set(own, json.dumps(mine))
        if exchange.rank() == 0:
            keys = [f"{prefix}/{rank}" for rank in range(exchange.size())]
            store.wait(keys, limit)
            try:
                replies = [(answer, "") for answer in judge([json.loads(store.get(key)) for key in keys])]
            except Exception as error:  # noqa: BLE001  the other ranks must learn of any failure
                replies = [(None, reason(error))] * len(keys)
            for key, reply in zip(keys, replies, strict=True):
                store.set(f"{key}/answer", json.dumps(reply))
        store.wait([f"{own}/answer"], limit)
        answer, problem = json.loads(store.get(f"{own}/answer"))
        if problem:
            raise Refused(problem)
        return answer


@dataclass(kw_only=True)
class Offer:
    """A snapshot in memory that the script can load in the place of its checkpoint."""

    search: Search
    snapshot: Resumed | None = None  # None: nothing is offered
    is_taken: bool = False
    stack: ExitStack = field(default_factory=ExitStack)  # ends it

    def take(self, path: Any) -> Resumed | None:
        """Return the snapshot if the script loads this path. Raises RuntimeError."""
        if self.snapshot is None or not placeholder.is_offered(path):
            return None
        if not self.snapshot.is_still_there():
            raise RuntimeError(f"rdzv: another training has replaced the snapshot for {path}")
        if not self.is_taken:
            self.is_taken, found = True, self.snapshot
            launcher_link.send(messages.Resumes(found.files.training, step=found.saved["step"]))
            launcher_link.log_on_rank_0(f"resuming from the snapshot of step {found.saved['step']} {found.source}")
        return self.snapshot


_offers: list[Offer] = []
_made: list[object] = []  # a script may make its process group again
os.register_at_fork(after_in_child=_offers.clear)


def make(folder: Folder, loaders: Mapping[str, Callable[[Offer], None]]) -> None:
    """All ranks call this. `loaders` has, for each kind of checkpoint, a function that lets its library load an
    offer."""
    if _made or exchange.size() != int(os.environ.get("WORLD_SIZE", "1")):
        return
    _made.append(ranks := _ThroughStore())
    patience = Patience(ranks)
    _offers.append(offer := Offer(search=patience.search(partial(_search, folder, ranks, patience))))
    prepares = places.is_first_on_node() if offer.search.is_local else exchange.rank() == 0
    snapshot = offer.search.newest
    point = {} if snapshot is None else point_in(snapshot.saved)
    if not ranks.all(not prepares or _prepare(folder, point)):
        if prepares:
            folder.remove_placeholder()
        ranks.barrier()  # no rank may find it
        return
    offer.snapshot, path = snapshot, Path(point["path"])
    with suppress(OSError):
        os.listdir(path.parent)  # NFS then forgets that the path was missing
    placeholder.offered.add(os.path.realpath(path))
    offer.stack.callback(placeholder.offered.clear)
    if prepares:
        offer.stack.callback(folder.remove_placeholder)
    atexit.register(offer.stack.close)
    loaders[point["kind"]](offer)


def _search(folder: Folder, ranks: Exchange, patience: Patience) -> Search:
    patience.weigh(waiting.that_matters(bringing.bring(ranks, [folder.stem], places.Absent())))
    is_local = ranks.any(places.is_first_on_node() and _index_of(folder).get("is_local"))
    return Search(str(folder.stem), ranks, is_local=is_local, patience=patience)


def _index_of(folder: Folder) -> dict[str, Any]:
    return index.newest([folder.read(), bringing.indexes.get(folder.stem, {})])


def withdraw() -> Offer | None:
    """End the offer, and return it. All ranks must have loaded what they want."""
    if not _offers:
        return None
    (offer := _offers.pop()).stack.close()
    atexit.unregister(offer.stack.close)
    return offer


def _prepare(folder: Folder, point: Mapping[str, Any]) -> bool:
    """Return whether this snapshot is offered, and let the script find a checkpoint at its path."""
    folder.remove_placeholder()
    record = _index_of(folder)
    if not point or point["number"] < record.get("saved_after", 0):  # the script's own checkpoint is newer
        return False
    if why := in_the_way(point):
        launcher_link.not_resumed(f"the snapshot is not used, because {why}")
        return False
    try:
        if not candidates.written_ns_of(point["path"]):
            folder.write(record, placeholder=point["path"])
            placeholder.make(Path(point["path"]))
    except OSError as error:
        launcher_link.not_resumed(f"the snapshot is not used, because {point['path']} cannot be made: {error}")
        return False
    return True


def in_the_way(point: Mapping[str, Any]) -> str:
    """Return which files the script's checkpoints have that a snapshot lacks. Empty: none.

    The script would read those of an earlier step, or do without them. If its path changes, the last two checkpoints
    with such a name count too, because the last one may be incomplete.
    """
    path, earlier = Path(point["path"]), []
    if point["is_numbered"]:
        with suppress(OSError):
            form = _NUMBER.split(path.name)
            earlier = [it for it in path.parent.iterdir() if _NUMBER.split(it.name) == form and it != path]
    for folder in (path, *sorted(earlier, key=lambda it: list(map(int, _NUMBER.findall(it.name))))[-2:]):
        with suppress(OSError):
            names = [it for it in os.listdir(folder) if not it.startswith((placeholder.FILE, ".nfs"))]
            if others := sorted(it for it in names if not re.fullmatch(point["files"], it)):
                return f"{folder} has files that a snapshot would lack: {listed(others)}"
    return ""


def packed(value: Any) -> bytes:
    """Return objects of the script as bytes. Only its own call to load them unpickles these, as from its checkpoint."""
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


def unpacked(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), map_location="cpu", weights_only=False)
