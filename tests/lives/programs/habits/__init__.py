"""What scripts do, each as one small piece. Pieces for the same slot appear in the order of this list."""

from tests.lives.programs.habits import data, files, flow, models, restarts, updates

HABITS = {habit.name: habit for module in (models, data, updates, flow, files, restarts) for habit in module.HABITS}
