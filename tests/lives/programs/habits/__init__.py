"""What scripts do, each as one small piece. Pieces for the same slot appear in the order of this list."""

from tests.lives.programs.habits import data, files, flow, identity, models, restarts, updates

_MODULES = (models, data, updates, flow, files, restarts, identity)
HABITS = {habit.name: habit for module in _MODULES for habit in module.HABITS}
