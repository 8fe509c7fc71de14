"""The lines for nodes that share no folder."""

from unittest.mock import Mock

import pytest

from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.files import unshared


@pytest.mark.parametrize(("steps", "alerts"), [([11, 1], 1), ([7, 7], 0), ([None, None], 0)])
def test_ranks_that_have_loaded_different_steps_are_named(monkeypatch, steps, alerts):
    monkeypatch.setattr(launcher_link, "alert", alert := Mock())
    unshared.compare_steps(steps[0], "ckpt.pt", Mock(values=lambda _: steps))
    assert ["from 1 to 11" in it.args[1] for it in alert.call_args_list] == [True] * alerts
