from collections import OrderedDict

import pytest

from rdzv.compat import dict_versions

CHANGES = (
    "layer.count = at",
    "setattr(layer, 'count', at)",
    "object.__setattr__(layer, 'count', at)",
    "setattr(layer, f'new_{at}', at)",
    "del layer.count; layer.count = 0",
    "table['count'] = at",
    "table.update(count=at)",
    "table.setdefault(at)",
    "table.popitem()",
    "global count; count = at",
)


@pytest.mark.parametrize("line", CHANGES)
def test_each_change_gives_a_new_stamp_also_in_specialised_bytecode(line):
    class Layer:
        def __init__(self):
            self.count = 0

    layer = Layer()
    table = dict.fromkeys(range(-300, 0))
    variables = {}
    exec(f"def change(layer, table, at): {line}", variables)
    if not dict_versions.ARE_KEPT:
        assert not dict_versions.has_version(table)
        return
    versions = dict_versions.DictVersions([vars(layer), table, variables])
    for at in range(1, 300):
        before = versions.read()
        assert versions.read() == before
        variables["change"](layer, table, at)
        assert versions.read() != before


def test_containers_with_uncounted_changes_have_no_version():
    assert not any(map(dict_versions.has_version, ([], OrderedDict(a=1), type("Own", (dict,), {})())))
