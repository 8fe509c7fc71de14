"""What is known of a training beyond its steps. Pure.

NAME.json has it, and each shard has a copy. Only rank 0 decides its fields, or the first rank of a node with its own
disk. A round begins with `Folder.write`, which also keeps the writers of earlier rounds out. The mover then stores the
changes of rdzv.rescue.worker.identity.record. Any node may put a shard's copy back if the file is missing. At the end
of a job that has only read a training, launchers put the earlier job's index back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypedDict


class Index(TypedDict, total=False):
    """It also has the fields of its `Owner`, and those of rdzv.rescue.storage.places.moves. Any may be missing."""

    revision: list[int]  # counts the rounds of the training, and the changes in the last one
    identity: dict[str, Any]  # see `Identity`
    items: list[list[Any]]  # those of its `Identity`
    subsets: dict[str, Any]  # that the set-up of its last round has made; see rdzv.rescue.worker.identity.splits
    spans: list[list[int]]  # when each round has begun it, and left it if that is known, in nanoseconds
    owner: str  # changes when another job takes the training over. A saved step has that of its writer
    run_id: str
    command_line: str  # without secrets
    launchers: list[str]  # of the last round
    token: str  # see `Folder`
    used_ns: int  # see `Known` for these three
    is_blind: bool
    has_twin: bool
    births: dict[str, str]  # see rdzv.rescue.worker.identity.deletion for these three
    is_deleted: bool
    is_abandoned: bool  # a person has gone back to an older checkpoint, so only `--rescue-from` takes its steps
    is_aside: bool  # `--rescue` has stepped aside, so no round takes its steps
    at_begin: dict[str, Any]  # fingerprints of the frozen weights and of the optimizer
    inputs: dict[str, Any]  # of its last round; see rdzv.rescue.worker.check.inputs
    schedules: str  # a digest of the first state of its schedulers
    given: Any  # the first settings of its optimizers; see rdzv.rescue.worker.new_settings
    length: Any  # the end of a loop's range
    source: str  # the training whose step it has begun with; see rdzv.rescue.worker.branching

    has_shards: bool  # it may have snapshots
    is_refused: bool  # its last round could not follow it, and has dropped its snapshots
    is_local: bool  # each node has its files on its own disk
    was_shared: bool  # until a node has lacked the mount
    resumed: int | None  # the step from which the last try of an outage has resumed; the next one does not print it
    has_named_reading: bool  # the job has printed that a resume would read its data for long

    origin: str | None  # the checkpoint that its script first asked for
    checkpoints: list[dict[str, Any]]  # its last regular ones, each with its stamp, its proof, and whether it is finite
    best: list[Any] | None  # the path, the step and the proof of its best model
    begun: list[list[Any]]  # the paths and steps of the last saves that it has begun
    saves: dict[str, int]  # the steps at which a loop's script has saved, by the fingerprint of its weights
    saved_files: dict[str, int]  # the steps of the newest files of those saves, by their paths
    taken: dict[str, Any]  # the items that it had taken from each of its iterators, by the step of a save

    has_ended: bool
    final_weights: list[str]
    last_point: int  # the step from which a training that has ended is repeated
    last_step: int | None  # at which a trainer has ended
    loaded: list[Any] | None  # the checkpoint from which it has taken its final weights, and its time
    results: dict[str, Any]  # what its adapter has kept of that end

    saved_after: int  # of a rescue point: the number of the point after which the script has last saved
    foreign: list[int] | None  # the stamp of a checkpoint at its path that an earlier job or model has written
    placeholder: str  # the path at which the script finds a snapshot in the place of its checkpoint
    generation: int  # of an outbox: counts the rounds that have used it


def is_whole(index: Mapping[str, Any]) -> bool:
    """Return False for the stub with which ranks test a folder. A rescue point has no identity."""
    return "identity" in index or "saved_after" in index


def recency(index: Mapping[str, Any]) -> list[int]:
    """Return a sort key for the copies of one index. It needs no clock."""
    return [is_whole(index), *index.get("revision", ())]


def newest(copies: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Return the copy by which a round recognises a training. Of equal ones, the first counts."""
    return max(filter(None, copies), key=recency, default={})
