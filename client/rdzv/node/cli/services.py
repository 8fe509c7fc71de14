"""The options of a job with services, and the macros in the arguments of its processes."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from rdzv.node.cli.arguments import CommandLine, UsageError
from rendezvousd.common.services import Need, as_service, checked_needs
from rendezvousd.common.values import is_whole

# As with ${local_rank}, a second dollar sign escapes a macro.
_MACRO = re.compile(r"\$(\$)?\{(rank0_host|service_index|hosts\.[^}]*)\}")
_NOT_WITH_SERVICES = ("self_test", "rehearse", "rehearse_resume", "rescue_export", "late_seats")
_NOT_FOR_SERVICE = ("needs", "role", "wrap", "rescue", "virtual_local_rank")
_OF_TRAINERS = (
    *("nnodes", "max_restarts", "node_multiple", "segment_size", "outage_timeout"),
    *("hang_timeout", "start_timeout", "exit_timeout", "exit_barrier_timeout", "progress", "start_method"),
    "collective_timeout",
)


class MacroError(ValueError):
    """A macro has no value."""


def check(line: CommandLine) -> None:
    """Raises UsageError for an option that a job with services does not support."""
    if "ready_command" in line.given and "service" not in line.given:
        line.given["ready_command"].refuse("only a service has a check; give it to the launcher with --service")
    if "ready_command" in line.given and not line.text("ready_command").strip():
        line.given["ready_command"].refuse("expected a shell command, such as 'curl -fs localhost:8000/health'")
    own = line.given.get("service") or line.given.get("needs")
    if own is None:
        return
    unsupported = (*_NOT_WITH_SERVICES, *(_NOT_FOR_SERVICE if "service" in line.given else ()))
    found = [line.given[dest].source for dest in unsupported if line.text(dest) not in ("", "0")]
    values = (("recovery", "inprocess"), ("on_daemon_loss", "stop"))
    found += [f"{line.given[dest].source}={value}" for dest, value in values if line.text(dest) == value]
    if found:
        own.refuse(f"this is not supported together with {found[0]}; leave one of them out")
    if "service" in line.given and line.text("nproc_per_node") not in ("", "1"):
        line.given["nproc_per_node"].refuse("a service is one process; start one launcher for each")


def without_trainer_options(line: CommandLine, notes: list[str]) -> CommandLine:
    """Return the command line without the options that a service ignores, and add a note about them."""
    if "service" not in line.given:
        return line
    if ignored := [line.given[dest].source for dest in _OF_TRAINERS if dest in line.given]:
        notes.append(f"a service ignores {', '.join(ignored)}; the nodes that train set the options of the job")
    given = {dest: text for dest, text in line.given.items() if dest not in _OF_TRAINERS}
    return CommandLine(given, line.script, line.script_args)


def read(line: CommandLine) -> tuple[str, tuple[Need, ...]]:
    """Return the service that this node runs, and those that it needs. Raises UsageError."""
    needs: tuple[Need, ...] = line.take("needs", (), _as_needs)
    if needs:
        hosts = {need.service: [""] * need.count for need in needs}
        try:
            expand(line.script_args, macros("", hosts, None))
        except ValueError as error:
            raise UsageError(str(error)) from None
    return line.take("service", "", as_service), needs


def _as_needs(text: str) -> tuple[Need, ...]:
    needs = []
    for part in text.split(","):
        name, colon, count = part.strip().partition(":")
        if colon and not is_whole(count):
            raise ValueError("expected NAME or NAME:COUNT, such as generator:2")
        needs.append(Need(name, int(count) if colon else 1))
    return checked_needs(needs)


def macros(rank0_host: str, hosts: Mapping[str, Sequence[str]], index: int | None) -> dict[str, str]:
    """Return the value of each macro. `hosts`: by service. `index`: of this service; None: the node trains."""
    values = {"rank0_host": rank0_host} | ({} if index is None else {"service_index": str(index)})
    for service, addresses in hosts.items():
        values[f"hosts.{service}"] = ",".join(addresses)
        values |= {f"hosts.{service}.{at}": address for at, address in enumerate(addresses)}
    return values


def expand(args: Sequence[str], values: Mapping[str, str]) -> tuple[str, ...]:
    """Return the arguments with these values of their macros. Raises MacroError."""

    def value(found: re.Match[str]) -> str:
        if not found[1] and found[2] not in values:
            raise MacroError(f"{found[0]} has no value on this node; see --needs, and count the hosts from 0")
        return found[0][1:] if found[1] else values[found[2]]

    return tuple(_MACRO.sub(value, arg) for arg in args)
