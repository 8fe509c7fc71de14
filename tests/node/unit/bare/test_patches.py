"""The zygote finds each change to a module or a class, with and without the versions of dicts."""

import sys
import types

import pytest

from rdzv.bare.warm.preload import dict_versions
from rdzv.bare.warm.preload.journal import Journal, Record
from rdzv.bare.warm.preload.patches import Patches

BASE = """
LIMIT = 0
class Thing:
    LIMIT = 0
def by_global(module, value):
    global LIMIT
    LIMIT = value
def by_attribute(module, value): module.LIMIT = value
def by_update(module, value): vars(module).update(LIMIT=value)
def in_class(module, value): Thing.LIMIT = value
"""


@pytest.mark.parametrize("uses_versions", [True, False])
@pytest.mark.parametrize("change", ["by_global", "by_attribute", "by_update", "in_class"])
def test_each_change_is_recorded_once_also_by_specialized_bytecode(monkeypatch, change, uses_versions):
    if not uses_versions:
        monkeypatch.setattr(dict_versions, "_has_versions", lambda: False)
    module = types.ModuleType("patched")
    exec(BASE, vars(module))
    monkeypatch.setitem(sys.modules, "patched", module)
    journal = Journal()
    patches = Patches(journal)
    patches._copy("patched")
    for value in range(1, 201):
        getattr(module, change)(module, value)
        for _ in range(2):
            patches.record([Record("author", is_learned=True)])
        assert len(journal.changes) == value
    journal.changes[0].undo()
    assert (module.LIMIT, module.Thing.LIMIT) == (0, 0)
