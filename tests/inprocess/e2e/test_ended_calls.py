"""The measurement that `python -m tests.support.ended_calls` prints."""

from __future__ import annotations

import pytest

from tests.support.ended_calls import measure


@pytest.mark.slow
def test_a_receive_ends_when_its_sender_dies_and_otherwise_when_its_connection_is_closed() -> None:
    call = "`recv` from the lost rank"
    assert measure(call)["calls"] == {call: {"killed": "by itself", "stopped": "closed"}}
