"""The options for health checks."""

from __future__ import annotations

from dataclasses import dataclass

from rdzv.node.agent import hardware
from rdzv.node.cli.values import Values, as_choice, as_text, as_timeout

COMMAND_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthOptions:
    mode: str = "on"  # of the built-in checks: "on", "warn" or "off"
    command: str = ""  # the site's own check, for `sh -c`; empty: none
    command_s: float = COMMAND_S
    only_records: bool = False  # no check costs the seat, because a self-test reports them

    @property
    def enforced(self) -> frozenset[str]:
        """Return the checks that make a node unfit. The site's own was asked for, so it counts in each mode."""
        built_in = (hardware.GPU,) if self.mode == "on" else ()
        return frozenset(() if self.only_records else (*built_in, hardware.COMMAND))


def health_options(values: Values, notes: list[str]) -> HealthOptions:
    """Raises UsageError."""
    command = values.take("health_command", "", as_text)
    if "health_timeout" in values.given and not command:
        notes.append(f"{values.given['health_timeout'].source} has no effect: it is for --health-command")
    return HealthOptions(
        mode=values.take("health_checks", "on", as_choice("on", "warn", "off")),
        command=command,
        command_s=values.take("health_timeout", COMMAND_S, as_timeout),
    )
