"""The fixtures with which this process is a worker under --rescue."""

import gc

import pytest

from tests.unit.rescue.gaps import gaps
from tests.unit.rescue.later_job import name_rescue
from tests.unit.rescue.loop_job import gradients, job
from tests.unit.rescue.trainer_script import framework
from tests.unit.rescue.worker import worker

__all__ = ["framework", "gaps", "gradients", "job", "name_rescue", "worker"]


@pytest.fixture(autouse=True, scope="module")
def _small_heap():
    """Each training searches the heap, so hide all that earlier files have imported or left."""
    gc.collect()
    gc.freeze()
