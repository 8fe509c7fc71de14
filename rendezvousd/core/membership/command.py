"""What a node runs, and whether two nodes run the same (One command)."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import zip_longest

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.text import one_line

SCRIPTS_MAX = 8  # of one job, in its record
OTHER_COMMAND = "another command has this run id"
NOT_RUN = "the job has ended, and no node ran this script with these arguments; give each command its own --rdzv-id"


class Command(Struct, frozen=True, kw_only=True):
    """What a launcher runs: its script, its arguments and its working directory. See Command in rendezvous.proto."""

    script: str = ""
    arguments: str = ""
    directory: str = ""
    step: str = ""
    own_run_id: str = ""
    timeless: str = ""
    whole_step: str = ""
    words: str = ""


def is_same(one: Command, other: Command) -> bool:
    """Return whether two nodes run the same command."""
    if one.script != other.script:
        return False
    if (one.step and one.step == other.step) or not (one.arguments and other.arguments):
        return True
    has_same_arguments = one.arguments == other.arguments or differ_only_in_time(one, other)
    return has_same_arguments and one.directory == other.directory


def differ_only_in_time(one: Command, other: Command) -> bool:
    """Return whether two commands have one script, and the same arguments apart from the times of their starts."""
    return bool(one.timeless) and (one.script, one.timeless) == (other.script, other.timeless)


def first_difference(one: Command | None, other: Command | None) -> str:
    """Return a text that begins with "; " and names the first argument that differs. Empty: it is unknown."""
    if one is None or other is None or one.script != other.script or not (one.words and other.words):
        return ""
    for number, (ours, theirs) in enumerate(zip_longest(one.words.split(), other.words.split(), fillvalue="")):
        if ours != theirs:
            option = ours.rpartition(":")[0] or theirs.rpartition(":")[0]
            return f"; argument {number} differs first" + (f" ({one_line(option[:64])})" if option else "")
    return ""


def summary(commands: Iterable[Command | None]) -> tuple[Command, ...]:
    """Reduce the commands of a round's nodes to one for each script. Its `arguments` are empty if the nodes differ in
    them. The result is empty if any node's command is unknown."""
    found: dict[str, Command] = {}
    for command in commands:
        if command is None:
            return ()
        first = found.setdefault(command.script, replace(command, words=""))
        if first.arguments not in ("", command.arguments):
            found[command.script] = replace(first, arguments="")
    return tuple(found.values())


def was_run(command: Command | None, ran: tuple[Command, ...]) -> bool:
    """Return whether `command` is among the commands `ran`, which `summary` has made of a round. The working directory
    is ignored. True if either is unknown."""
    return command is None or not ran or any(is_same(replace(command, directory=it.directory), it) for it in ran)


def to_continue(commands: Iterable[Command | None]) -> tuple[Command, ...]:
    """Return what a later launcher must run to continue the job of nodes with these commands. Arguments and directories
    that differ between the nodes are left out. Empty: any launcher may."""
    found: dict[str, Command] = {}
    for it in commands:
        if it is None:
            return ()
        first = found.get(it.script, it)
        found[it.script] = Command(
            script=it.script,
            arguments=it.arguments if it.arguments == first.arguments else "",
            directory=it.directory if it.directory == first.directory else "",
        )
    return tuple(found.values()) if len(found) <= SCRIPTS_MAX else ()


def continues(command: Command | None, wanted: tuple[Command, ...]) -> bool:
    """Return whether a launcher with `command` may continue a job whose last round ran the commands `wanted`, which
    `to_continue` has made. True if either is unknown."""
    if command is None or not wanted:
        return True
    return any(
        it.script == command.script
        and it.directory in ("", command.directory)
        and (not command.arguments or it.arguments in ("", command.arguments))
        for it in wanted
    )


def or_entry(command: Command | None, entry: str) -> Command | None:
    """Return `command`, or else a stand-in made from `entry`. Stock torchrun reports only that one digest of its script
    and arguments."""
    return Command(script=entry) if command is None and entry else command
