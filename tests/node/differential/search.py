"""Compare the launchers for one seed."""

from pathlib import Path

from tests.node.differential.cases import draw
from tests.node.differential.intended import differences
from tests.node.differential.running import observe

TORCHRUN_TRIES = 3


def compare(seed: int, top: Path) -> list[str]:
    """Return the differences that are not intended. `top`: a new folder, which keeps all runs.

    torchrun has races of its own on a busy machine, so it must differ in each try. rdzvrun gets only one.
    """
    case = draw(seed)
    ours = observe(case, "rdzvrun", top / "rdzvrun")
    for number in range(TORCHRUN_TRIES):
        if not (found := differences(case, observe(case, "torchrun", top / f"torchrun-{number}"), ours)):
            return []
    return [f"{case.layout}, stdout {case.stdout}: {case.launches[0].words}; {case.habits}", *found]
