"""Turn the calls of one save into the entries of the job's record."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.api.checkpoints import names, written
from rdzv.api.checkpoints.content import Content
from rdzv.api.checkpoints.kinds import Kind, Saved
from rdzv.node.agent.work.save_watch import Save
from rendezvousd.common.checkpoints import KEPT, Checkpoint


def inspect(save: Save, *, is_over: bool) -> written.Found:
    """Blocks."""
    return written.inspect(
        [
            written.Written(
                call.path,
                *call.inodes,
                is_sharded=call.is_sharded,
                content=Content(*call.content or ()),
                size=call.size,
                before_ns=call.before_ns,
                has_failed=call.has_failed,
            )
            for call in save.files
        ],
        has_gone_on=is_over and not save.is_cut,
    )


def named_step(found: written.Found) -> int | None:
    """Return the step in the name of the best save, or else in its content."""
    for saved in found.saves[:1]:
        counters = saved.checkpoint.counters
        named = (counters[kind] for kind in ("step", "iter", "iteration") if kind in counters)
        return next(named, saved.checkpoint.content.step)
    return None


def entries_of(found: written.Found, common: Checkpoint, *, is_cut: bool = False) -> tuple[Checkpoint, ...]:
    """Return the entries for the files of one save. `common` has all that does not depend on a file."""
    entries = [replace(common, path=path, is_torn=True) for path in found.torn]
    for saved in found.saves:
        # Other weights may be a download, the model at its start, or the first file in the folder of a step.
        is_begun = (is_cut or bool(found.torn)) and bool(saved.checkpoint.counters)
        if saved.kind > Kind.LOOSE or (common.mark and not is_begun):
            entry = replace(common, is_torn=bool(found.torn) and saved.kind < Kind.STATE)
            entries += _entries(saved, entry, is_lookalike=saved.path in found.lookalikes)
    return tuple(entries[:KEPT])


def _entries(saved: Saved, common: Checkpoint, *, is_lookalike: bool) -> list[Checkpoint]:
    """Return a save as the record has it. A folder without a step may have other files too, so its own ones count. So
    do those of a lookalike, which a search could not tell from a framework's save that is half removed."""
    parts = saved.checkpoint.parts
    paths = [saved.path] if not parts or (names.is_step_folder(saved.path.name) and not is_lookalike) else parts
    is_spare = saved.kind in (Kind.PART, Kind.SPARE) or (saved.kind is Kind.LOOSE and names.is_best(saved.path.name))
    entry = replace(common, lacks_optimizer=saved.kind not in (Kind.STATE, Kind.SPARE), is_spare=is_spare)
    return [replace(entry, path=str(path), is_shard=entry.is_shard or names.is_shard(path.name)) for path in paths]
