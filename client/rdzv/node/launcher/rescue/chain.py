"""The mark of a command that has succeeded under `--rescue-from=latest`. All calls block.

Success removes the rescues, so the next job of a chain would otherwise start afresh, and train over the finished model.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.node.cli.options import Options
from rdzv.node.launcher.rescue.lineage_file import folders_of, is_trusted
from rdzv.rescue.files import ended_launches

NOTE = "rdzvrun --rescue-from=latest has finished this training. Remove this file to train again.\n"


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
    )


def skip_if_finished(options: Options) -> Path | None:
    """Return the mark if this command has succeeded before. Under `--wrap`, the launch then counts as ended."""
    options = numbered(options)
    for path in _paths(options):
        with suppress(OSError):
            if is_trusted(path, path.stat()):
                if options.ended_launches:
                    launch = ended_launches.EndedLaunch(command=options.rescue_command, trainings=[], files=[])
                    ended_launches.add(options.ended_launches, launch)
                return path
    return None


def mark_finished(options: Options) -> None:
    """Raises OSError if no folder can be written."""
    paths = _paths(options)
    for path in paths:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        except OSError:
            if path is paths[-1]:
                raise
        else:
            with suppress(OSError):  # an empty file serves too
                path.write_text(NOTE)
            return


def remove_mark(options: Options) -> None:
    """A run without the option is now the most recent one."""
    for path in _paths(options):
        with suppress(OSError):
            path.unlink()


def _paths(options: Options) -> list[Path]:
    return [Path(folder, f".rdzv-{options.chain}.finished") for folder in folders_of(options) if options.chain]
