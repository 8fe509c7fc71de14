"""A program that follows the manual of the last release keeps working, and its stored formats keep their fields."""

from __future__ import annotations

import re

import pytest

from tests.releases import HERE, LAST
from tests.releases.formats import FORMATS, stored
from tests.releases.surface import gone, shows, surface
from tests.support.paths import ROOT

# Each fact of surface.txt that is gone, and a name that its upgrade step in CHANGELOG.md has. Empty it at a release.
REMOVED = {}


def released(name):
    return set((HERE / name).read_text().splitlines())


def test_each_name_of_the_last_manual_stays_or_has_an_upgrade_step():
    assert gone(released("surface.txt"), surface()) == sorted(REMOVED), "keep the name, or add it to REMOVED"
    changelog = (ROOT / "CHANGELOG.md").read_text()
    steps = "".join(re.findall(rf"^### Upgrade from {re.escape(LAST)}\n(.*?)^## ", changelog, re.MULTILINE | re.DOTALL))
    assert [name for name in REMOVED.values() if not shows(steps, name)] == [], "add its step to CHANGELOG.md"


def test_only_names_that_users_are_shown_are_promised():
    private = {"option rendezvousd --control-fd", "variable RENDEZVOUSD_PAGE", "route GET /api/job"}
    private.add("python rdzv.integrations.transformers.RendezvousCallback.numbers_steps")
    public = {"option rendezvousd --secure", "variable RENDEZVOUSD_ROUND", "route GET /metrics"}
    public.add("python rdzv.State.save")
    assert surface() >= private | public
    assert surface(shows) & (private | public) == public


@pytest.mark.parametrize("what", [*FORMATS, "database"])
def test_a_stored_format_loses_nothing_and_has_a_new_version_if_it_has_changed(what):
    before, today = released("formats.txt"), set(stored())
    assert [line for line in gone(before, today) if line.split()[1] == what] == []
    added = today - before
    changes = sorted(line for line in added if line.startswith(f"stored {what} "))
    assert not changes or any(line.startswith(f"version {what} ") for line in added), f"raise its version: {changes}"


def test_removals_and_new_required_arguments_are_found_and_additions_are_not():
    before = {"option x", "python f requires (a, b)"}
    assert gone(before, {"option x", "option y", "python f requires (a)"}) == []
    assert gone(before, {"option y", "python f requires (a, b, c)"}) == sorted(before)
