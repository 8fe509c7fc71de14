"""Both packages report the version of the installed distribution, and rdzv has types."""

from __future__ import annotations

from importlib.metadata import version
from pathlib import Path

import rdzv
import rendezvousd


def test_both_packages_have_the_installed_version() -> None:
    assert rdzv.__version__ == rendezvousd.__version__ == version("rendezvousd")


def test_type_checkers_read_the_types_of_rdzv() -> None:
    assert Path(rdzv.__file__).with_name("py.typed").is_file()
