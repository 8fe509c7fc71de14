"""A job resumes from the rescues and checkpoints that a release has written, and ends as the release does."""

import json

import pytest

from tests.releases import HERE, TRAININGS, results, unpack_training
from tests.slow import slow

RELEASES = sorted(it.parent.name for it in HERE.glob("*/trainings"))
# The files have step 6 of 12. A trainer repeats the step of its rescue.
FIRST_STEPS = {"dictionary": 7, "state": 7, "saved": 7, "accelerator": 7, "trainer": 6, "ended": 12, "lightning": 6}


@pytest.mark.parametrize("version", RELEASES)
@pytest.mark.parametrize("kinds", [",".join(FIRST_STEPS), *map(slow, FIRST_STEPS)])
def test_a_job_resumes_from_the_files_of_a_release(jobs, version, kinds):
    """The fast case has all kinds in one job, so that the imports happen once."""
    kinds = kinds.split(",")
    for kind in kinds:
        unpack_training(version, kind, jobs.directory)
    options = ("--standalone", "--nproc-per-node=2", "--rescue")
    assert jobs.run("a", *options, str(TRAININGS), "resume", str(jobs.directory), *kinds).ends() == 0
    for kind in kinds:
        released = json.loads((HERE / version / "trainings" / f"{kind}.json").read_text())
        for now, then in zip(results(kind, jobs.directory), released, strict=True):
            assert now["steps"] == then["steps"] == list(range(FIRST_STEPS[kind], 13)), kind
            # Another CPU or another torch rounds differently.
            assert now["values"] == {name: pytest.approx(it, abs=1e-5) for name, it in then["values"].items()}, kind


def test_the_checkpoint_of_release_0_4_names_its_private_modules(tmp_path):
    """Otherwise the test above would not notice that these names are gone."""
    unpack_training("0.4", "saved", tmp_path)
    data = (tmp_path / "saved" / "ckpt.pt").read_bytes()
    assert all(it in data for it in (b"rdzv.inprocess.contents", b"_tensor", b"rdzv.inprocess.own", b"_Large"))
