"""The fixtures with which this process is a worker under --rescue."""

from tests.rescue.unit.worker.gaps import gaps
from tests.rescue.unit.worker.later_job import name_rescue
from tests.rescue.unit.worker.loop_job import gradients, job
from tests.rescue.unit.worker.trainer_script import framework
from tests.rescue.unit.worker.worker import worker

__all__ = ["framework", "gaps", "gradients", "job", "name_rescue", "worker"]
