"""Draw a program, and write its source."""

import random
import re
import textwrap
from dataclasses import dataclass, replace
from pathlib import Path

from tests.lives.programs.habits import HABITS

EPOCHS = 2
EPOCH_STEPS = 18
EVERY = 10  # steps between two checkpoints or evaluations
BEST_STEP = 20  # it has the lowest validation loss at each size
EARLY_END = 29
_SLOT = re.compile(r"^( *)@(\w+)(?: (.*))?\n", re.MULTILINE)
_SKELETONS = {path.name.removesuffix(".py.in"): path.read_text() for path in Path(__file__).parent.glob("*.py.in")}


@dataclass(frozen=True)
class Program:
    driver: str
    habits: tuple[str, ...] = ()

    def has(self, name):
        """Return whether it has the habit of this name, or one of this group."""
        return any(name == habit or name in HABITS[habit].groups for habit in self.habits)

    @property
    def trainings(self):
        return 2 if self.has("trainings") else 1

    @property
    def iterations(self):
        """The job's steps for each one of the script. An update of the second optimizer makes a step too."""
        return 2 if self.has("accumulation_over_batches") and self.has("second_optimizer") else 1

    def is_valid(self):
        habits = [HABITS[name] for name in self.habits]
        groups = [group for habit in habits for group in habit.groups]
        # A second training would load the checkpoint of the first.
        shares_checkpoints = self.has("resume") and self.trainings > 1 and not self.has("own_folders")
        return len(groups) == len(set(groups)) and all(map(self._fits, habits)) and not shares_checkpoints

    def _fits(self, habit):
        return self.driver in habit.drivers and all(map(self.has, habit.needs)) and not any(map(self.has, habit.shuns))

    def plus(self, name):
        """Return the program with this habit, and with those that it needs by name."""
        program = replace(self, habits=tuple(habit for habit in HABITS if habit in (*self.habits, name)))
        for needed in HABITS.keys() & HABITS[name].needs:
            program = program.plus(needed)
        return program

    def minus(self, name):
        return replace(self, habits=tuple(habit for habit in self.habits if habit != name))

    def resuming(self):
        """Return the same training in a script that loads its newest checkpoint."""
        if self.has("resume") or not self.has("checkpoints"):
            return self
        program = self.minus("dated_folder").minus("numbered_folder").minus("links_its_folder").plus("own_resume")
        return program if program.is_valid() else program.plus("own_folders")

    def source(self):
        sizes = {"TRAININGS": self.trainings, "EPOCHS": EPOCHS, "EPOCH_STEPS": EPOCH_STEPS, "EVERY": EVERY}
        sizes |= {"BEST_STEP": BEST_STEP, "EARLY_END": EARLY_END}
        pieces = {name: _SKELETONS[name] for name in ("by_epochs", "by_batches", "step")}
        pieces["driver"] = _SKELETONS[self.driver]
        pieces["sizes"] = "".join(f"{name} = {value}\n" for name, value in sizes.items())
        for name in self.habits:
            for slot, code in HABITS[name].code.items():
                pieces[slot] = pieces.get(slot, "") + textwrap.dedent(code).strip() + "\n"
        source = _filled(_SKELETONS["script"], pieces).replace("$", "" if self.driver == "loop" else "self.")
        return re.sub(r"\n{4,}", "\n\n\n", source)


def _filled(text, pieces):
    def fill(slot):
        indent, name, default = slot.groups()
        code = pieces.get(name, f"{default}\n" if default else "")
        return textwrap.indent(_filled(code, pieces), indent)

    return _SLOT.sub(fill, text)


def draw_program(seed):
    """Each habit has its own draw, so a new one leaves most programs as they are."""
    program = Program(random.Random(f"driver {seed}").choice(["loop"] * 3 + ["trainer"] * 3 + ["lightning"] * 2))
    draws = {name: random.Random(f"{name} {seed}").random() / habit.share for name, habit in HABITS.items()}
    wanted = sorted((name for name in HABITS if draws[name] < 1 and seed >= HABITS[name].since), key=draws.get)
    for name in wanted * 2:  # a habit may need a later one
        if program.plus(name).is_valid():
            program = program.plus(name)
    return program
