"""Marks of the simulations."""

import pytest

# A killed process leaves unfinished tasks.
KILLS_PROCESSES = [
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning"),
    pytest.mark.usefixtures("killed_coroutines"),
]
