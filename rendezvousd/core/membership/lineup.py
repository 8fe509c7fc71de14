"""Which kinds of nodes the rounds of a job must have: its services, and the roles that run different commands."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.services import Need
from rendezvousd.core.membership.command import Command, is_same


class Part(NamedTuple):
    """What a node does in its job: it trains with a role, or runs a named service. A spare replaces only a node with
    the same part."""

    is_service: bool
    name: str  # of the service, or of the role

    def __str__(self) -> str:
        return f"{'service' if self.is_service else 'role'} {self.name}"


class Lineup(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The services and the roles that each round of a job must have. A job with one command and no services has the
    defaults. Records contain these fields."""

    needs: tuple[Need, ...] = ()
    roles: tuple[str, ...] = ()  # of its first round, if they run different commands
    places: tuple[str, ...] = ()  # with `roles`: the role of each group rank in its largest round
    awaits_options: bool = False  # only services have joined, so the job's options are not known yet

    @property
    def minimums(self) -> dict[Part, int]:
        """The least number of nodes that a round needs of each service and of each role."""
        services = {Part(True, need.service): need.count for need in self.needs}
        return services | {Part(False, role): 1 for role in self.roles}


PLAIN = Lineup()


def with_roles(lineup: Lineup, members: Sequence[tuple[str, Command | None]]) -> Lineup:
    """Fix the roles of a first round in the lineup, if they run different commands. Later rounds must then have the
    same roles. `members`: the role and the command of each node, by group rank.

    Roles with one command stay free, because launch scripts also use `--role` to put the host's name into logs.
    """
    commands = {role: replace(command, directory="", step="") for role, command in members if command is not None}
    first = next(iter(commands.values()), Command())
    if all(is_same(first, command) for command in commands.values()):
        return lineup
    places = tuple(role for role, _ in members)
    return replace(lineup, roles=tuple(dict.fromkeys(places)), places=places)


def within_places(places: Sequence[str], nodes: Mapping[str, int]) -> int | None:
    """Return how many group ranks can be filled. `places` has the role that each group rank needs, and `nodes` the
    number of nodes with each role. None: all can be filled, so any role may add more nodes."""
    filled = sum(min(count, nodes[role]) for role, count in Counter(places).items())
    return filled if filled < len(places) else None


def layout(lineup: Lineup, available: Sequence[str], size: int) -> list[str]:
    """Return the role of each group rank in a round of this size. `available`: the role of each node that can have a
    seat, the preferred nodes first. A smaller round leaves out the last places, but no needed role."""
    left = Counter(available)
    roles = []
    for role in (*lineup.places, *available):
        if left[role]:
            left[role] -= 1
            roles.append(role)
    needed = {roles.index(role) for role in lineup.roles}
    others = [at for at in range(len(roles)) if at not in needed]
    return [roles[at] for at in sorted([*needed, *others[: size - len(needed)]])]
