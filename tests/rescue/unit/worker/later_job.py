"""A later job in this process, which names the rescue of the `job` fixture."""

import json
import os
from pathlib import Path

import pytest

from rdzv.api import worker
from rdzv.rescue.storage.places import nearby
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.worker import launcher_link


class Refusal(BaseException):
    """The job would exit with 2."""


def end_job(job):
    """Write the slots as a launcher does at its exit, and return the only training."""
    for slot in job.slots:
        if (label := slot.label()) is not None:
            Files(label.training).write(slot, label)
        slot.free()
    os.pwrite(job.records, bytes(os.fstat(job.records).st_size), 0)
    (folder,) = nearby.trainings_near(Path.cwd())
    return folder


@pytest.fixture
def name_rescue(job, monkeypatch):
    """Return a function that ends the job, and begins one with --rescue-from and these fields."""

    def refuse(why):
        raise Refusal(why)

    def begin(**fields):
        folder = end_job(job)
        fields |= {"launcher": "later", "owner": {"named": folder.stem.name}, "adopted": ["job"]}
        monkeypatch.setenv(worker.RESCUE_JOB, json.dumps(fields | {"trainings": [str(folder.stem)]}))
        monkeypatch.setenv(worker.JOB_UID, "later")
        monkeypatch.setattr(launcher_link, "refuse", refuse)
        return folder

    return begin


def files_of(folder):
    paths = folder.stem.parent.rglob("*")
    return {path: path.read_bytes() for path in paths if path.is_file() and str(path).startswith(str(folder.stem))}
