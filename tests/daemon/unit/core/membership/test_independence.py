"""Membership uses no state of the other folders. `.importlinter` checks the same for its imports."""

from __future__ import annotations

import re

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.smoke

OWNERS = "identity|failures|diagnosis|scaling|rescue|status"


def test_membership_reads_only_its_own_fields_of_a_job_and_of_a_work() -> None:
    foreign = re.compile(rf"(?:\bjob\.|\.for_)(?:{OWNERS})\b")
    modules = list((ROOT / "rendezvousd/core/membership").glob("*.py"))
    assert modules
    assert [(path.name, found) for path in modules for found in foreign.findall(path.read_text())] == []


def test_membership_can_be_read_in_one_sitting() -> None:
    assert sum(path.read_text().count("\n") for path in (ROOT / "rendezvousd/core/membership").glob("*.py")) < 4000
