"""Compare the launchers for one seed."""

from pathlib import Path

from tests.node.differential.cases import draw
from tests.node.differential.intended import differences
from tests.node.differential.running import observe


def compare(seed: int, top: Path) -> list[str]:
    """Return the differences that are not intended. `top`: a new folder, which keeps both runs."""
    case = draw(seed)
    theirs, ours = (observe(case, launcher, top / launcher) for launcher in ("torchrun", "rdzvrun"))
    found = differences(case, theirs, ours)
    return [f"{case.layout}, stdout {case.stdout}: {case.launches[0].words}; {case.habits}", *found] if found else []
