"""Which of its snapshots a launcher writes to the folder when its workers cannot bring them along. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from rdzv.rescue.catalogue.core.label import Label, Name, Seal


def to_write(own: Sequence[Label], agreed_step: int | None, promised: Sequence[Label]) -> list[Name]:
    """Return the snapshots in the order of their writes. That is one, unless other nodes have not promised theirs.

    `agreed_step`: the last one of which this node knows that all ranks have it. The others may have agreed on a later
    one, and erased it. So a later one is left out only if a rank is known to lack it.
    """
    names, known = sorted({it.name for it in own}, reverse=True), [*own, *promised]
    found: list[Name] = []
    for name in names:
        shards = [it for it in known if it.name == name]
        if not Seal.agree([shard.seal for shard in shards if shard.seal is not None]):
            continue  # no round resumes from it
        have = {rank for it in shards for rank in it.ranks}
        alone = {it.ranks[0] for it in known if len(it.ranks) == 1 and it.name.token == name.token}
        if len(have) == shards[0].world_size or name.step == agreed_step:
            return [name, *found]
        if alone <= have:
            found.insert(0, name)
    return found
