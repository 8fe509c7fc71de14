"""The mark of a command that has succeeded under `--rescue-from=latest`. All calls block.

Success removes the rescues, so the next job of a chain would otherwise start afresh, and train over the finished model.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from rdzv.node.cli.options import Options
from rdzv.rescue.node.job_trainings import folders_of, owner_of
from rdzv.rescue.storage.core import waiting
from rdzv.rescue.storage.places import place
from rdzv.rescue.storage.places.lineages import Lineage
from rdzv.rescue.worker.files import ended_launches


def numbered(options: Options) -> Options:
    """A wrapped command that makes the same launch twice wants two trainings, also in its requeue."""
    earlier = ended_launches.read(options.ended_launches) if options.rescue and options.ended_launches else []
    count = sum(launch.command.partition("-")[0] == options.rescue_command for launch in earlier)
    end = f"-{count}" if count else ""
    return dataclasses.replace(
        options,
        rescue_command=options.rescue_command + end,
        lineage=options.lineage and options.lineage + end,
        chain=options.chain and options.chain + end,
        relative_chain=options.relative_chain and options.relative_chain + end,
    )


def skip_if_finished(options: Options) -> Path | None:
    """Return the mark if this command has succeeded before. Under `--wrap`, the launch then counts as ended."""
    options = numbered(options)
    limit_s = waiting.patience_s(options.outage_timeout_s, 0.0)
    mark = place.insist("read the mark", marks_of(options).finished, limit_s).value  # the search names a doubt
    if mark is not None and options.ended_launches:
        launch = ended_launches.EndedLaunch(command=options.rescue_command, trainings=[], files=[])
        ended_launches.add(options.ended_launches, launch)
    return mark


def marks_of(options: Options) -> Lineage:
    """A mount without rename takes these marks too, unlike the index."""
    return Lineage(owner_of(options), folders_of(options))
