"""Run a life, and evaluate it."""

import functools
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.lives.history import History
from tests.lives.life import Life
from tests.lives.oracle.verdict import Verdict, evaluate
from tests.lives.person import Person
from tests.lives.reference import run_plainly

_run_plainly = functools.lru_cache(maxsize=64)(run_plainly)


@dataclass
class Trial:
    life: Life
    history: History
    verdict: Verdict


def try_life(life, python):
    """Raises BrokenProgram."""
    with tempfile.TemporaryDirectory(prefix="life-", ignore_cleanup_errors=True) as top:
        history = Person(life, python, Path(top).resolve()).live()
    reference = functools.partial(_run_plainly, life.program, python)
    return Trial(life, history, evaluate(life.program, history, reference))
