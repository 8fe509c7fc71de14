"""What the command lines of all programs have in common."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize("line", ["rendezvousd --listen=--", "rdzvrun --nnodes=-- a.py", "rdzvctl jobs --endpoint=--"])
def test_two_dashes_as_a_value_are_refused_in_one_line(line: str) -> None:
    program, *arguments = line.split()
    command = [str(Path(sys.executable).with_name(program)), *arguments]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 2
    assert "expected a value, not '--'" in ended.stderr
    assert len(ended.stderr.splitlines()) == 1
