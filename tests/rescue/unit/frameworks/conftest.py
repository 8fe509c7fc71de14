"""The fixtures with which this process is a worker under --rescue."""

from tests.rescue.unit.worker.loop_job import gradients, job
from tests.rescue.unit.worker.worker import worker

__all__ = ["gradients", "job", "worker"]
