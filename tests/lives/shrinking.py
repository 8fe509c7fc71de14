"""Make a failing life as small as possible. Pure."""

from dataclasses import replace


def shrink(trial, try_life):
    """Return a trial that breaks the same first rule, and from which no habit and no event can be taken."""
    rule = trial.verdict.problems[0].rule
    tried = {trial.life}
    needed = set()  # the changes that have lost the failure come last, because they will probably do so again
    while True:
        changes = sorted(_simpler(trial.life), key=lambda change: change[0] in needed)
        for name, life in changes:
            if life.is_valid() and life not in tried:
                tried.add(life)
                smaller = try_life(life)
                if rule in smaller.verdict.rules:
                    trial = smaller
                    break
                needed.add(name)
        else:
            return trial


def _simpler(life):
    """Yield each change, and the life after it."""
    yield "all habits", replace(life, program=replace(life.program, habits=()))
    for index, event in reversed(list(enumerate(life.events))):
        yield event, replace(life, events=life.events[:index] + life.events[index + 1 :])
    for habit in reversed(life.program.habits):
        yield habit, replace(life, program=life.program.minus(habit))
    for name, usual in (("nodes", 1), ("has_rescue_dir", False), ("way", "named"), ("interval", "auto")):
        yield name, replace(life, **{name: usual})
