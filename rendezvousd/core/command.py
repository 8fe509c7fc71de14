"""What a node runs, and whether two nodes run the same (One command)."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

OTHER_COMMAND = "another command has this run id"
NOT_RUN = "the job has ended, and no node ran this script with these arguments; give each command its own --rdzv-id"


class Command(Struct, frozen=True, kw_only=True):
    """See Command in rendezvous.proto."""

    script: str = ""
    arguments: str = ""
    directory: str = ""
    step: str = ""
    user: str = ""
    own_run_id: str = ""


def is_same(one: Command, other: Command) -> bool:
    """Return whether two nodes run the same command."""
    if one.script != other.script:
        return False
    if (one.step and one.step == other.step) or not (one.arguments and other.arguments):
        return True
    return (one.arguments, one.directory) == (other.arguments, other.directory)


def is_other_user(one: Command, other: Command) -> bool:
    """Return whether two users of one host have started these nodes. Users of two hosts cannot be compared."""
    same_host = one.user.partition("@")[2] == other.user.partition("@")[2]
    return bool(one.user) and same_host and one.user != other.user


def summary(commands: Iterable[Command | None]) -> tuple[Command, ...]:
    """Return one command for each script, without arguments if they differ. Empty: a command is unknown."""
    found: dict[str, Command] = {}
    for command in commands:
        if command is None:
            return ()
        first = found.setdefault(command.script, command)
        if first.arguments not in ("", command.arguments):
            found[command.script] = replace(first, arguments="")
    return tuple(found.values())


def was_run(command: Command | None, ran: tuple[Command, ...]) -> bool:
    """Return whether a round with this `summary` has run the command, in any directory. True if that is unknown."""
    return command is None or not ran or any(is_same(replace(command, directory=it.directory), it) for it in ran)
