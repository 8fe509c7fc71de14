"""Texts about trials."""

import re
import shlex
from collections import Counter

import msgspec

from tests.lives.life import KINDS
from tests.lives.oracle.excuses import EXCUSES
from tests.lives.programs.habits import HABITS


def headline(trial):
    life = trial.life
    events = " ".join(event.kind for event in life.events)
    result = ", ".join(trial.verdict.rules) or "right"
    aside = ", steps aside" if trial.verdict.has_stepped_aside else ""
    text = f"{result}{aside}; {life.program.driver} [{' '.join(life.program.habits)}] {events}"
    return "\n    ".join([text, *map(str, trial.verdict.problems)])


def reproduction(trial):
    """Return the script and its commands, as text for a shell."""
    life = shlex.quote(msgspec.json.encode(trial.life).decode())
    return "\n".join(
        [
            f"cat > train.py <<'END'\n{trial.life.program.source()}END",
            *(re.sub(r"(--rescue-from=)\.\./\S+", r"\1PRINTED_PATH", command) for command in trial.history.commands),
            *(f"# {problem}" for problem in trial.verdict.problems),
            "# To run these commands with their events, and to see the consoles:",
            f"python -m tests.lives --life {life}",
        ]
    )


def consoles(trial):
    return "".join(f"--- {job.run}, exit codes {job.codes}\n{job.console}" for job in trial.history.jobs)


def meetings(trials):
    """Return a table of how often each habit has met each kind of event."""
    met = Counter((habit, kind) for it in trials for kind in it.history.kinds() for habit in it.life.program.habits)
    drawn = [habit for habit in HABITS if any(met[habit, kind] for kind in KINDS)]
    lines = [f"{number:3} {kind}" for number, kind in enumerate(KINDS, 1)]
    lines.append(" " * 24 + "".join(f"{number:4}" for number in range(1, len(KINDS) + 1)))
    lines += [f"{habit:24}" + "".join(f"{met[habit, kind] or '.':>4}" for kind in KINDS) for habit in drawn]
    lines.append(f"{len(met)} of {len(HABITS) * len(KINDS)} pairs of a habit and an event have met")
    return "\n".join(lines)


def excuses(trials):
    used = Counter(name for trial in trials for name in trial.verdict.excuses)
    return "\n".join(f"{used[it.name]:4} x {it.name}: `{it.line}`, docs/{it.manual}" for it in EXCUSES)
