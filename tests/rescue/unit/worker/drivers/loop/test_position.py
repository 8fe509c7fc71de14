"""The typed positions keep the keys that releases have stored."""

import pytest

from rdzv.rescue.worker.drivers.loop.place import LoopPlace
from rdzv.rescue.worker.drivers.loop.position import Began, LoopPosition

POSITION = {
    "pass": 1,
    "place": vars(LoopPlace(index=3)),
    "can_skip": True,
    "fetched": [],
    "processes": [],
    "buckets": {},
}
BEGAN = {"epoch": None, "ends": [], "pass": {"orders": []}}


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (LoopPosition, POSITION),
        (LoopPosition, POSITION | {"batch": []}),
        (Began, BEGAN),
        (Began, BEGAN | {"epoch": {}, "top": 0, "start": {}}),
    ],
)
def test_a_record_is_stored_as_it_was_read(kind, stored):
    assert kind.of(stored | {"of another release": 1}).stored() == stored


def test_a_missing_key_is_named():
    with pytest.raises(TypeError, match="can_skip"):
        LoopPosition.of({"place": {}, "processes": []})
