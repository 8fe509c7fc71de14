"""Bring the checkpoint that one survivor has written to nodes that share no folder.

Ranks must never load different steps. So the survivor writes to an outbox on its disk, which the script does not see.
When the next round has made its process group, either all nodes put that rescue at the script's path, or none does.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from rdzv.api.publishing import flush
from rdzv.compat.group_timeouts import OURS
from rdzv.rescue.storage.places.folder import NO_PLACE, Folder
from rdzv.rescue.storage.recalling import record_of, seeker_of
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.rescue.worker.files import places
from rdzv.rescue.worker.identity import fingerprints
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange
from rendezvousd.common.whole_files import remove

T = TypeVar("T")

CHUNK_BYTES = 16 << 20
CONNECT = timedelta(minutes=1)
LIMIT = timedelta(minutes=10)  # for a whole copy

_begun: list[Folder] = []


class WithOutbox(Folder):
    """The folder of a training whose rescues go to the job's outbox. All ranks make one. Raises Refused."""

    def __init__(self, stem: Path, ranks: Exchange) -> None:
        super().__init__(stem)
        present = job.present()
        name = job.OUTBOX + fingerprints.digest(seeker_of(present).owner.of_all_requeues)
        outbox = places.agree_on_own_disks(ranks, [present.outbox or stem.with_name(name)])
        if outbox is None:
            raise Refused(NO_PLACE)
        _require_gloo(ranks)
        # A node that sat out may return with a rescue that the others have trained past.
        self.outbox, self._generation = outbox, 1 + ranks.greatest([outbox.read().get("generation", 0)])[0]
        if places.is_first_on_node():
            outbox.write(generation=self._generation)
        launcher_link.send(messages.Uses(str(outbox.stem)))

    @contextmanager
    def publish(self, target: Path, **facts: Any) -> Iterator[Path]:
        address = {"training": str(self.stem), "destination": str(target), "generation": self._generation}
        with self.outbox.publish(self.outbox.file(".pt"), step=facts.get("step"), facts=facts, **address) as new:
            yield new


def _require_gloo(ranks: Exchange) -> None:
    """Raises Refused now, so that no later round fails in `deliver`."""
    problem = ""
    try:
        group = dist.new_group(timeout=CONNECT, backend="gloo", group_desc=OURS)
    except RuntimeError as error:
        problem = reason(error)
    if problem := next(filter(None, ranks.values(problem)), ""):
        raise Refused(f"its workers cannot connect through gloo ({problem})")
    dist.destroy_process_group(group)


def begin_round(outbox: Folder) -> None:
    """Deliver the last round's rescue, if the script has just made its first process group of all workers."""
    if not _begun and dist.get_world_size() == int(os.environ.get("WORLD_SIZE", "1")):
        _begun.append(outbox)
        deliver(outbox)


def deliver(outbox: Folder) -> None:
    """Give all nodes the same rescue. All ranks call this, and it needs no GPU."""
    try:
        with ExitStack() as groups:
            _Delivery(outbox, groups).run()
    except Refused as why:
        if dist.get_rank() == 0:
            launcher_link.not_resumed(f"the rescue is not used, because not all nodes can get it: {why}")


class _Delivery:
    def __init__(self, outbox: Folder, groups: ExitStack) -> None:
        self._outbox, self._groups, self._problem = outbox, groups, ""
        self._has_disk = places.is_first_on_node()
        self._all = self._group(list(range(dist.get_world_size())))

    def run(self) -> None:
        """Raises Refused on all ranks."""
        self._drop_partial()
        outbox = self._outbox
        rows = self._gather((outbox.read().get("generation", 0), outbox.last_rescue()) if self._has_disk else None)
        nodes = {rank: row for rank, row in enumerate(rows) if row is not None}
        newest = max(generation for generation, _ in nodes.values())
        rescues = {rank: it for rank, (_, it) in nodes.items() if it.get("generation") == newest}
        if rescues:
            self._publish(rescues[sender := min(rescues)], sender, self._group(list(nodes)))
        if self._has_disk:
            remove(outbox.file(".wrote"))
            remove(outbox.file(".pt"))
        self._gather(None)

    def _drop_partial(self) -> None:
        """Take back the earlier rescues that a node lacks, because it is new or its script has saved since."""
        folders = [Folder(it) for it in job.present().trainings if it != self._outbox.stem]
        held = {it.stem: it.last_rescue().get("generation") for it in folders}
        rows = self._gather(held)
        for stem, generation in held.items():
            if self._has_disk and generation and any(row.get(stem) != generation for row in rows):
                Folder(stem).drop()

    def _publish(self, rescue: dict[str, Any], sender: int, group: object) -> None:
        source, folder, sizes = self._outbox.file(".pt"), Folder(Path(rescue["training"])), {}
        target = new = Path(rescue["destination"])
        with ExitStack() as publishing:
            with self._noting_errors():
                if dist.get_rank() == sender:
                    files = filter(Path.is_file, (source, *source.rglob("*")))
                    sizes = {it.relative_to(source): it.stat().st_size for it in files}
                if self._has_disk:
                    folder.write(record_of(folder, launcher_link.log.debug))
                    facts = rescue["facts"] | {"generation": rescue["generation"]}
                    new = publishing.enter_context(folder.publish(target, **facts))
            self._agree()
            for name, size in self._gather(sizes)[sender].items():
                if self._has_disk:
                    self._copy(source / name, new / name, size, sender, group)
            self._agree()
            with self._noting_errors():
                publishing.close()
        if any(self._gather(self._problem)):
            if self._has_disk:
                folder.drop()  # the others have replaced their checkpoint already
            self._agree()

    def _copy(self, source: Path, new: Path, size: int, sender: int, group: object) -> None:
        with self._noting_errors():
            new.parent.mkdir(parents=True, exist_ok=True)
            new.touch()
        for at in range(0, size, CHUNK_BYTES):
            chunk = bytearray(min(CHUNK_BYTES, size - at))
            if dist.get_rank() == sender:
                with self._noting_errors(), source.open("rb") as file:
                    os.preadv(file.fileno(), [chunk], at)
            dist.broadcast(torch.frombuffer(chunk, dtype=torch.uint8), sender, group)
            with self._noting_errors(), new.open("ab") as copy:
                copy.write(chunk)
        with self._noting_errors():
            flush(new)

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        """A node whose disk fails must still make the collectives of the others."""
        try:
            yield
        except OSError as error:
            self._problem = self._problem or f"{reason(error)} (rank {dist.get_rank()})"

    def _agree(self) -> None:
        if problem := next(filter(None, self._gather(self._problem)), ""):
            raise Refused(problem)

    def _gather(self, mine: T) -> list[T]:
        dist.all_gather_object(rows := [mine] * dist.get_world_size(), mine, self._all)
        return rows

    def _group(self, ranks: list[int]) -> object:
        self._groups.callback(
            dist.destroy_process_group, group := dist.new_group(ranks, LIMIT, "gloo", group_desc=OURS)
        )
        return group
