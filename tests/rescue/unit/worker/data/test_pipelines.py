"""Rule "One way back": the rows after a resume are those of a run without a failure, whatever the pipeline."""

import pytest

from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.loop_job import Script
from tests.rescue.unit.worker.pipelines import STEPS, PassingLoader, Pipeline, ThreadLoader, Wrapper
from tests.rescue.unit.worker.scripts import lines
from tests.support.slow import HUNT, SEED, mostly_slow

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital")

KNOWN = {
    "a subclass with its own __iter__": Pipeline(kind=PassingLoader),
    "a thread that augments ahead": Pipeline(kind=ThreadLoader, noise="own"),
    "a loader that the checkpoint moves": Pipeline(source="stateful", loop="generator", resumes=True),
    "an iterator of the first step": Pipeline(wrappers=(Wrapper,), loop="first step"),
    "a generator of the first step": Pipeline(loop="generator of the first step", noise="own"),
}


@pytest.fixture
def compare(job, monkeypatch, caplog):
    def compare(pipeline):
        with monkeypatch.context() as patch:
            patch.setattr(launcher_link, "is_open", lambda: False)
            pipeline.train(plain := Script())
        job.restart()
        wanted = plain.trained[:]
        first = 0
        for kill in (*pipeline.kills, STEPS):
            script = Script(("backward", kill))
            if kill < STEPS:
                job.fail(pipeline.train, script)
            else:
                exec("train(script)", {"train": pipeline.train, "script": script})
            assert script.trained[:] in (wanted[first:kill], wanted[max(0, first - 1) : kill]), pipeline
            first = kill
        assert script.result()[0] == plain.result()[0], pipeline
        assert not job.said("differs"), pipeline
        assert lines(caplog) == [], pipeline

    return compare


@pytest.mark.parametrize("name", KNOWN)
def test_a_known_pipeline_trains_the_same_rows(compare, name):
    compare(KNOWN[name])


SEEDS = range(SEED, SEED + min(HUNT, 1000)) if HUNT else range(SEED, SEED + 120, 10)


@pytest.mark.parametrize("seed", mostly_slow(SEEDS))
def test_a_generated_pipeline_trains_the_same_rows(compare, seed):
    compare(Pipeline.of(seed))
