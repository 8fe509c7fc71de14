"""Shell scripts for users have no mistakes that shellcheck finds."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SCRIPTS = [
    path
    for folder in ("deploy", "examples")
    for path in (ROOT / folder).rglob("*.s*")
    if path.suffix in (".sh", ".sbatch")
]


@pytest.mark.parametrize("script", sorted(SCRIPTS), ids=lambda path: path.name)
def test_shellcheck_finds_nothing(script: Path) -> None:
    shellcheck = Path(sys.executable).with_name("shellcheck")
    done = subprocess.run([shellcheck, script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
