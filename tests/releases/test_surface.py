"""Nothing that a release offered is gone. Additions pass."""

from __future__ import annotations

import pytest

from rdzv.compat import former_names
from tests.releases import COMMITS, HERE
from tests.releases.surface import gone, surface
from tests.support.paths import ROOT


@pytest.fixture(scope="module")
def today():
    return surface()


def released(version):
    return set((HERE / version / "surface.txt").read_text().splitlines())


def is_module(fact):
    """Releases up to 0.10 have also recorded the private modules beside the callbacks."""
    name = fact.removeprefix("python ")
    is_in_place = (ROOT / "client" / f"{name.replace('.', '/')}.py").is_file()
    return name != fact and (is_in_place or bool(former_names.present_name(name)))


@pytest.mark.parametrize("version", COMMITS)
def test_nothing_is_gone(today, version):
    missing = [fact for fact in gone(released(version), today) if not is_module(fact)]
    assert missing == [], "keep the old name beside the new one"


@pytest.mark.parametrize("what", ["record", "history", "timeline"])
def test_a_stored_format_that_has_changed_has_a_new_version(today, what):
    assert f"version {what} 1.0" in today
    added = today - released(list(COMMITS)[-1])
    changes = sorted(line for line in added if line.startswith(f"stored {what} "))
    assert not changes or any(line.startswith(f"version {what} ") for line in added), f"raise its version: {changes}"


def test_removals_and_new_required_arguments_are_found_and_additions_are_not():
    before = {"option x", "python f requires (a, b)"}
    assert gone(before, {"option x", "option y", "python f requires (a)"}) == []
    assert gone(before, {"option y", "python f requires (a, b, c)"}) == sorted(before)
