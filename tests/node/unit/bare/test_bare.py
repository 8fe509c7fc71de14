"""Programs that run by path work in a Python that has nothing but its standard library."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from rdzv import bare

FILES = sorted(path for path in Path(bare.__file__).parent.rglob("[a-z]*.py"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_a_file_is_imported_without_site_packages(path: Path, tmp_path: Path) -> None:
    parent = Path(bare.__file__).parents[1]
    name = ".".join(path.relative_to(parent).with_suffix("").parts)
    code = f"import sys; sys.path.append({str(parent)!r}); import {name}; assert 'rdzv' not in sys.modules"
    done = subprocess.run(
        [sys.executable, "-S", "-E", "-c", code], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
