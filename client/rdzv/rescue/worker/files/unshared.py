"""The lines for nodes that share no folder."""

from __future__ import annotations

import os
import re

from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker import job, launcher_link
from rdzv.state import exchange
from rdzv.state.exchange import Exchange
from rendezvousd.common.alert_kinds import CHECKPOINT
from rendezvousd.common.text import listed


def name_cost() -> None:
    if job.present().bucket:
        return
    if job.present().has_partner:
        launcher_link.log_on_rank_0(
            "the nodes share no folder, so a host that dies together with its partner costs the steps since the "
            "script's last checkpoint. A shared --rescue-dir or a bucket covers that too"
        )
        return
    launcher_link.log_on_rank_0(
        "the nodes share no folder, so each one keeps its own part of the last step. A host that dies or "
        "leaves costs the steps since the script's last checkpoint. A shared --rescue-dir covers that too"
    )


def compare_checkpoints(asked: str | None, ranks: Exchange) -> None:
    """All ranks call this with the checkpoint that their script wants to resume from."""
    names = {os.path.basename(asked)} if asked is not None and os.path.exists(asked) else set()
    with suppress(OSError):  # files of single ranks differ in their numbers
        names |= {it for it in os.listdir(asked or "") if not re.search(r"_\d+\.", it)}
    having = ranks.judged(sorted(names), _ranks_with_most)
    if having:
        launcher_link.alert(
            CHECKPOINT,
            f"only the disk of rank {having} has the checkpoint {asked}: save it to a folder that all nodes "
            "share, or on each node (save_on_each_node in Transformers)",
        )


def _ranks_with_most(names: list[list[str]]) -> list[str]:
    """Tell the first of the ranks with the most files which ones those are, unless all have the same."""
    most = max(names, key=len)
    having = [rank for rank, own in enumerate(names) if own == most]
    text = listed(list(map(str, having))) if len(having) < len(names) else ""
    return [text if rank == having[0] else "" for rank in range(len(names))]


def compare_steps(step: int | None, path: str, ranks: Exchange) -> None:
    """All ranks call this at their first rescue point."""
    steps = sorted({it for it in ranks.values(step) if it is not None})
    if len(steps) > 1 and exchange.rank() == 0:
        launcher_link.alert(
            CHECKPOINT,
            f"the ranks begin at different steps, from {steps[0]} to {steps[-1]}, so their disks may not have the same "
            f"{path}: save it to a folder that all nodes share, or on each node",
        )
