"""A life: a program, and all that happens to its run. Pure."""

import random
from dataclasses import dataclass, replace

from tests.lives.programs.habits.habit import THIRD_SET
from tests.lives.programs.program import EARLY_END, EPOCH_STEPS, EVERY, Program, draw_program

# Kinds of events, with their weights. The job goes on after these:
FAULTS_OF_WORKERS = {"kill_worker": 6, "kill_all_workers": 1, "exception": 1, "exception_on_all": 1}
FAULTS = FAULTS_OF_WORKERS | {"empty_rescue_folder": 1}
NODE_FAULTS = {"replace_killed_host": 3, "replace_warned_host": 2, "lose_host": 1, "lose_warned_host": 1}
GROWTH = "add_host"
# These end the submission:
ENDS = {"sigterm_launchers": 4, "sigterm_all": 4, "sigterm_in_long_step": 1, "sigterm_before_long_step": 1}
ENDS |= {"last_restart_fails": 2, "kill_all_hosts": 1}
# A person does these between two submissions:
ACTS = {"copy_folder": 3, "move_folder": 1, "run_sibling": 1, "evaluate": 6, "edit_script": 2, "resize": 3}
ACTS |= {"delete_rescues": 0.5, "damage_rescue": 1}
# And these with the saved step of the first submission, in this share of the lives that they fit:
USES = {"new_settings": 0.5, "rescue_export": 0.09, "export": 0.06, "list": 0.04}
KINDS = (*FAULTS, *NODE_FAULTS, GROWTH, *ENDS, *ACTS)

SHRINKING = ("lose_host", "lose_warned_host")
SUBMITTING = (*ENDS, "copy_folder", "run_sibling", "evaluate")  # each brings one more submission
SUBMISSIONS = 4
WAYS = ("named", "latest", "lineage", "requeue", "checkpoint")  # see docs/rescue/continue-or-export.md
LONG_INTERVAL = "600"  # longer than any life
SHORT_INTERVAL = "1.9"  # four steps, which then take 0.4 s


@dataclass(frozen=True)
class Event:
    """It happens when its rank first gets to its place, in this step or a later one. An act has only a kind."""

    kind: str
    training: int = 0
    step: int = 0
    place: str = ""
    rank: int = 0

    def __str__(self):
        where = f" at `{self.place}` of step {self.step} in training {self.training}, by rank {self.rank}"
        return self.kind + (where if self.place else "")


@dataclass(frozen=True)
class Life:
    program: Program
    events: tuple[Event, ...] = ()
    nodes: int = 1  # with two workers in all
    interval: str = "auto"
    way: str = "named"  # to continue
    has_rescue_dir: bool = False
    use: str = ""

    def is_valid(self):
        kinds = [event.kind for event in self.events]
        asks_for_checkpoint = (
            self.program.driver != "loop" and self.program.has("resume") and self.program.trainings == 1
        )
        return (
            self.program.is_valid()
            and (self.way != "checkpoint" or asks_for_checkpoint)
            and sum(kind in SUBMITTING for kind in kinds) < SUBMISSIONS
            and all(self._may_follow(kinds[:index], kind) for index, kind in enumerate(kinds))
        )

    def _may_follow(self, earlier, kind):
        is_between = bool(earlier) and earlier[-1] in ENDS | ACTS
        if kind in ACTS:
            return is_between and kind not in earlier and self._allows(kind)
        if kind == "last_restart_fails":  # its submission has no restarts
            return is_between or not earlier
        if kind == GROWTH:
            return bool(earlier) and earlier[-1] in SHRINKING
        if kind in NODE_FAULTS:
            return self.nodes == 2 and {"resize", *SHRINKING}.isdisjoint(earlier)
        return True

    def _allows(self, act):
        if act == "evaluate":
            return self.program.has("only_evaluates")
        if act == "edit_script":
            return self.way == "named"
        if act in ("copy_folder", "move_folder"):  # a requeue runs where its job ran
            return self.way not in ("lineage", "requeue")
        return True

    def plus(self, event):
        return replace(self, events=(*self.events, event))


def draw(seed):
    chance = random.Random(f"life {seed}")
    life = Life(
        draw_program(seed),
        nodes=chance.choice((1, 1, 2)),
        interval=chance.choices((LONG_INTERVAL, SHORT_INTERVAL, "auto", "0"), (7, 1, 3, 1))[0],
        has_rescue_dir=chance.random() < 0.25,
    )
    life = chance.choice([other for way in WAYS if (other := replace(life, way=way)).is_valid()])
    moments = [_moment(chance, life.program) for _ in range(chance.choice((1, 1, 2, 2, 2, 3)))]
    for moment in sorted(moments, key=lambda event: (event.training, event.step)):
        life = _with_one_of(FAULTS | NODE_FAULTS | ENDS | {GROWTH: 20}, life, moment, chance)
        if chance.random() < 0.6:
            life = _with_one_of(ACTS, life, Event(""), chance)
    if life.events[-1].kind == "empty_rescue_folder":  # only a resume can show the loss
        life = life.plus(replace(life.events[-1], kind="kill_worker", step=life.events[-1].step + 4))
    own = random.Random(f"own checkpoint {seed}")
    if seed >= THIRD_SET and life.program.has("resume") and own.random() < 0.25:
        life = after_own_checkpoint(life, own)
    return _with_use(life, random.Random(f"use {seed}"))


def after_own_checkpoint(life, chance):
    """Return the life in which a job begins at the script's checkpoint, and then resumes from a saved step."""
    stop = Event("sigterm_launchers", 0, EPOCH_STEPS + 1, "gradients")
    fault = Event("", 0, chance.randrange(2 * EVERY + 3, EARLY_END - 1), "begin", chance.randrange(2))
    return _with_one_of(FAULTS_OF_WORKERS, replace(life, events=(stop, Event("delete_rescues"))), fault, chance)


def _with_use(life, chance):
    """It has its own random numbers, so it changes no other part of a life."""
    kinds = {event.kind for event in life.events}
    program = life.program
    has_one_folder = program.trainings == 1 and not any(map(program.has, ("dated_folder", "numbered_folder", "bug")))
    may_be_refused = program.has("resume") or kinds & {"delete_rescues", "damage_rescue", "empty_rescue_folder"}
    fits = {
        "new_settings": has_one_folder and life.way == "named" and not may_be_refused,
        "rescue_export": has_one_folder,
        "export": program.trainings == 1,
        "list": True,
    }
    drawn = [use for use, share in USES.items() if chance.random() < share and fits[use]]
    return replace(life, use=drawn[0]) if drawn and not kinds.isdisjoint(ENDS) else life


def _with_one_of(weights, life, moment, chance):
    possible = {kind: weight for kind, weight in weights.items() if life.plus(replace(moment, kind=kind)).is_valid()}
    if not possible:
        return life
    [kind] = chance.choices(list(possible), list(possible.values()))
    return life.plus(replace(moment, kind=kind))


def _moment(chance, program):
    """Return an event without a kind. Steps around a checkpoint and the end of an epoch come more often."""
    training = min(chance.choice((0, 1, 1)), program.trainings - 1)
    step = chance.choice([*range(2, EARLY_END - 1), EVERY + 1, EPOCH_STEPS, EPOCH_STEPS + 1, 2 * EVERY, 2 * EVERY + 1])
    place = chance.choices(("begin", "gradients", "updated", "evaluation", "finished"), (5, 4, 3, 1, 1))[0]
    if place == "finished":
        step = EARLY_END
    elif place == "evaluation" and program.has("evaluation"):
        step = EVERY * chance.choice((1, 2))
    elif place == "evaluation":
        place = "begin"
    return Event("", training, step, place, chance.randrange(2))
