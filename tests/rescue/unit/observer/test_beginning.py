"""The integers of a training's beginning, in a process that has loaded a later checkpoint."""

from types import SimpleNamespace

import pytest

from rdzv.rescue.observer import GraphPart, Watch, beginning


def watch_of(variables):
    watch = Watch(lambda iterator, _: iterator)
    watch.add([("variables", variables, GraphPart.OBJECTS)])
    return watch


@pytest.mark.parametrize(
    ("name", "carried", "live", "found"),
    [
        ("start", (), ("start",), {"start": 8}),
        ("start", ("start",), ("start",), {}),
        ("start", (), (), {}),
        ("master_port", (), ("master_port",), {}),
    ],
)
def test_only_a_count_that_outlasts_the_restore_can_move_the_loop(name, carried, live, found):
    saved = beginning.read(watch_of({name: 0, "width": 8}))
    values = {name: 8, "width": 8}
    members = SimpleNamespace(keys_of=lambda _: carried)
    assert beginning.others(watch_of(values), saved, members, SimpleNamespace(values=values, live=live)) == found
    assert values == {name: 8, "width": 8}
