"""Read the files that releases before 0.10 have kept beside a saved step, as attachments.

NAME.draws-RANK-ATTACHMENT is one. Before 0.9 a series had two files in turn, 0SERIES and 1SERIES.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Put
from rdzv.rescue.storage.places import place
from rdzv.rescue.worker import job, launcher_link
from rdzv.rescue.worker.files.attachments import BEGIN, Attachments
from rdzv.state import exchange
from rendezvousd.common.alert_kinds import CHECKPOINT


def read(stem: Path, size: int, brought: Mapping[str, bytes], index: Mapping[str, object]) -> Attachments:
    """`size`: of the job that has saved the step. `brought`: the files that have come with it, by their endings."""

    def in_folder() -> dict[str, bytes]:
        names = (name for name in place.names_in(stem.parent) if name.startswith(stem.name + prefix))
        return {name.removeprefix(stem.name): stem.with_name(name).read_bytes() for name in names}

    prefix = f".draws-{exchange.rank() % size}-"
    answer = place.insist(
        f"read {stem.parent}", partial(place.within, place.PROBE_S, in_folder), job.present().patience_s
    )
    own = {ending: content for ending, content in brought.items() if ending.startswith(prefix) and "/" not in ending}
    if not job.present().branches:
        posting.post(*(Put(os.fsencode(stem), *file) for file in own.items()))  # this round may save no step
    files = {ending.removeprefix(prefix): content for ending, content in ((answer.value or {}) | own).items()}
    found = {name: content for name, content in files.items() if name.startswith("e") and not name.endswith(".new")}
    if answer.doubt is not None or (index.get("has_side_files") and not found and exchange.rank() == 0):
        why = f"{stem}{prefix}* are missing" if answer.doubt is None else answer.doubt.line
        launcher_link.alert(CHECKPOINT, f"{why}. The resume may lack what those files have")
    if BEGIN in files:
        found[BEGIN] = zlib.compress(files[BEGIN])
    attachments = Attachments(found, of_other_rank=exchange.rank() >= size)
    attachments.of_earlier_release = lambda series, number: files.get(f"{number % 2}{series}")
    return attachments
