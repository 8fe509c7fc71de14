"""What a report leads with, as plain text. A `page` is the JSON of the daemon's /api/job; None: no daemon is left."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.orders import Exit
from rdzv.node.cli.options import Options
from rendezvousd.common.durations import age_text
from rendezvousd.common.redaction import HIDDEN
from rendezvousd.common.text import exception_at, first_few, headline, listed

CAUSES_MAX = 8
USEFUL = ("training", "in phases")  # phases are the script's evaluations and checkpoints
_HINT = re.compile(r"""--rescue-from=(?:'[^']*'|"'"|[^\s;'"])+""")  # as shlex.quote writes it


class SummarySection(Struct, frozen=True):
    title: str
    text: str = ""
    items: list[str] = []
    command: str = ""


def causes(page: dict[str, Any] | None, end: Exit) -> SummarySection:
    """Return why the rounds broke, the last one first. Rounds with the same cause share a line."""
    if page is None:
        items = []
        if end.cause is not None:
            items.append(_with_exception(end.cause.text, end.cause.failure.text if end.cause.failure else ""))
        return SummarySection("Causes", "The daemon was lost, and with it the history of the job.", items)
    # Only the events outlive a failover.
    texts = {number: text[at:] for _, _, _, number, text, _, _, *cause_at in page["events"] for at in cause_at}
    texts |= {round_["number"]: round_["cause"] for round_ in page["timeline"]["rounds"] if round_["cause"]}
    rounds: dict[str, list[str]] = {}
    for number in sorted(texts, reverse=True):
        output = page["causes"].get(str(number), {}).get("output", "")
        rounds.setdefault(_with_exception(texts[number], output), []).append(str(number))
    items = [f"{'Rounds' if numbers[1:] else 'Round'} {listed(numbers)}: {text}" for text, numbers in rounds.items()]
    if not items:
        return SummarySection("Causes", "The daemon has no record of a round that broke before the end.")
    return SummarySection("Causes", items=first_few(items, "causes are below", CAUSES_MAX))


def _with_exception(cause: str, output: str) -> str:
    if exception_at(output) is None or headline(output) in cause:
        return cause
    return f"{cause}: {headline(output)}"


def time_lost(page: dict[str, Any] | None) -> SummarySection:
    if page is None:
        return SummarySection("Time lost", "Unknown.")
    spent: Counter[str] = Counter()
    for activity, _, seconds in page["spent"]:
        spent[activity] += seconds
    lost = {activity: seconds for activity, seconds in spent.most_common() if activity not in USEFUL}
    lost_s = sum(lost.values())
    text = f"{age_text(lost_s)} of {age_text(spent.total())} ({100 * lost_s / (spent.total() or 1):.1f} %)"
    if parts := [f"{activity} {age_text(seconds)}" for activity, seconds in lost.items() if seconds >= 1]:
        text += f": {', '.join(parts)}"
    if not page["job"]["stepsMeasured"]:
        text = f"At least {text}. The script reports no numbers of steps, so repeated work is not counted"
    return SummarySection("Time lost", f"{text}.", page["job"].get("advice", []))


def how_to_continue(options: Options, argv: Sequence[str], notes: Sequence[str]) -> SummarySection:
    """Return this node's command with the --rescue-from that its console names in `notes`."""
    title = "To continue"
    if not argv:
        return SummarySection(title, "Run your command again.", list(notes))
    hints = [] if options.takes_latest else _HINT.findall("\n".join(notes))
    words = list(argv)
    if hints:
        if options.rescue_from or options.rescue_from_bucket:
            words = _without_rescue_from(words)
        words = [*shlex.split(hints[-1]), *words]  # the last one has the furthest step
    text = "Run this in the same folder and environment."
    if options.max_nodes > 1:
        text += f" It is the command of node {options.node_name}; start the other nodes in the same way."
    if not options.rescue:
        text += " The script must load its own checkpoint."
    elif not hints and not options.takes_latest:
        text += " This node knows of no saved step. If the console of another one names a --rescue-from, add it."
    return SummarySection(title, text, list(notes), shlex.join(["rdzvrun", *words]))


def with_hint_on_secrets(section: SummarySection) -> SummarySection:
    """Call this after the redaction, which may have made a command wrong."""
    if HIDDEN not in section.command:
        return section
    return replace(section, text=f"{section.text} First put your own values in the place of {HIDDEN}.")


def _without_rescue_from(words: list[str]) -> list[str]:
    for at, word in enumerate(words):
        name, has_value, _ = word.replace("_", "-").partition("=")
        if name.startswith("--rescue-f") and "--rescue-from".startswith(name):
            return words[:at] + words[at + (1 if has_value else 2) :]
    return words
