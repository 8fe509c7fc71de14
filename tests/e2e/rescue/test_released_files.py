"""A job resumes from the rescues and checkpoints that a release has written, and ends as the release does."""

import json
import re

import pytest

from tests.e2e.harness import RDZVRUN
from tests.releases import HERE, REQUEUED, TRAININGS, arithmetic, results, unpack_training, variables_of
from tests.slow import slow

RELEASES = sorted(it.parent.name for it in HERE.glob("*/trainings"))
# The files have step 6 of 12. A trainer repeats the step of its rescue.
FIRST_STEPS = {"dictionary": 7, "state": 7, "saved": 7, "accelerator": 7, "trainer": 6, "ended": 12, "lightning": 6}


def expected(version, values):
    """Return the values bit for bit, unless this CPU or this torch rounds differently from that of the recording."""
    recorded = HERE / version / "arithmetic.json"
    if recorded.exists() and json.loads(recorded.read_text()) == arithmetic():
        return values
    return {name: pytest.approx(it, abs=1e-5) for name, it in values.items()}


@pytest.mark.parametrize("version", [*map(slow, RELEASES[:-1]), RELEASES[-1]])
@pytest.mark.parametrize("kinds", [",".join(it for it in FIRST_STEPS if it != "ended"), *map(slow, FIRST_STEPS)])
def test_a_job_resumes_from_the_files_of_a_release(jobs, version, kinds):
    """The fast case has one job, so that the imports happen once. "ended" must be the first training of its model."""
    kinds = kinds.split(",")
    for kind in kinds:
        unpack_training(version, kind, jobs.directory)
    options = ("--standalone", "--nproc-per-node=2", "--rescue")
    assert jobs.run("a", *options, str(TRAININGS), "resume", str(jobs.directory), *kinds).ends() == 0
    for kind in kinds:
        released = json.loads((HERE / version / "trainings" / f"{kind}.json").read_text())
        for now, then in zip(results(kind, jobs.directory), released, strict=True):
            assert now["steps"] == then["steps"] == list(range(FIRST_STEPS[kind], 13)), kind
            assert now["values"] == expected(version, then["values"]), kind


@pytest.mark.xdist_group("requeued")  # the rescue points of all releases have one path
@pytest.mark.parametrize("version", [*map(slow, RELEASES[1:-1]), RELEASES[-1]])
@pytest.mark.parametrize("kind", [it if it == "loop_tail" else slow(it) for it in REQUEUED])
def test_a_requeued_job_resumes_from_the_files_of_a_release(jobs, version, kind):
    """The recorded result is also that of a run without a fault."""
    unpack_training(version, kind, jobs.directory)
    command = (str(RDZVRUN), "--standalone", "--nproc-per-node=2", "--rescue", "train.py")
    env = variables_of(kind, "resume")
    node = jobs.start("a", *command, env=env, directory=jobs.directory / kind / "run")
    assert node.ends() == 0
    released = json.loads((HERE / version / "trainings" / f"{kind}.json").read_text())
    for now, then in zip(results(kind, jobs.directory), released, strict=True):
        # Since 0.6, a rescue also carries the script's list of its steps.
        assert now["steps"][0] >= 5 or re.search(r"resuming from the \w+ of step [4-9]", node.text())
        assert now["steps"] in (then["steps"], then["steps"][1:]), "only the replayed step may be left out"
        assert now["values"] == expected(version, then["values"])


def test_the_checkpoint_of_release_0_4_names_its_private_modules(tmp_path):
    """Otherwise the test above would not notice that these names are gone."""
    unpack_training("0.4", "saved", tmp_path)
    data = (tmp_path / "saved" / "ckpt.pt").read_bytes()
    assert all(it in data for it in (b"rdzv.inprocess.contents", b"_tensor", b"rdzv.inprocess.own", b"_Large"))
