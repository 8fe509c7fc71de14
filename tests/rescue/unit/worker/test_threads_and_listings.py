"""A resume loses no write of a thread, and names no file after those of an earlier round."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from rdzv.rescue.worker import launcher_link
from tests.rescue.unit.worker.gaps import each_driver, loop, resumed_steps
from tests.rescue.unit.worker.loop_job import Script
from tests.support.slow import slow

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps"),
]


@pytest.fixture(autouse=True)
def _with_alerts(monkeypatch):
    monkeypatch.setattr(launcher_link, "_is_wanted", lambda _: True)


@pytest.fixture(autouse=True, params=["unchecked", "checked"])
def _with_late_checks(request):
    """The check of unsaved steps, which a job has by default, listens to audit events too."""
    if request.param == "checked":
        request.getfixturevalue("gradients")


class Saver:
    """Hands a write to a thread in some steps. That of the step `stuck` stops at `place`, until the test is over."""

    def __init__(self, kind, steps, stuck=None, place="middle"):
        self.kind, self.steps, self.stuck, self.place = kind, steps, stuck, place
        self.has_arrived, self.may_end = threading.Semaphore(0), threading.Event()
        self.threads = []

    def stays(self, step, place):
        if (step, place) == (self.stuck, self.place):
            self.has_arrived.release()
            return self.may_end.wait()
        return False

    def write(self, step):
        if not self.stays(step, "beginning"):
            Path("best.part").write_text(str(step))
            if not self.stays(step, "middle"):
                os.replace("best.part", "best.pt")

    def __call__(self, script):
        if (step := script.state.step) not in self.steps:
            return
        if self.kind == "pool":
            (pool := ThreadPoolExecutor(1)).submit(self.write, step)
            join = pool.shutdown
        else:
            (thread := threading.Thread(target=self.write, args=(step,))).start()
            join = thread.join
        if step == self.stuck and not self.threads:
            self.threads.append(join)
            self.has_arrived.acquire()
        else:
            self.stuck = None if step == self.stuck else self.stuck
            join()


@pytest.fixture(params=["pool", "thread"])
def saver(request):
    made = []

    def make(*args, **named):
        made.append(Saver(request.param, *args, **named))
        return lambda script: made[0](script)

    yield make
    for it in made:
        it.may_end.set()
        for join in it.threads:
            join()


@each_driver
@pytest.mark.parametrize("place", [slow("beginning"), "middle"])
def test_a_write_that_was_under_way_at_the_saved_step_is_not_lost(job, train, saver, place):
    save = saver((3, 9), stuck=9, place=place)
    job.fail(lambda script: train(script, save), Script(("begin", 18)))
    assert "a thread was still writing best." in job.steps_aside(lambda script: train(script, save), Script())


@pytest.mark.parametrize("stuck", [None, 16])
def test_a_write_that_has_ended_or_is_handed_over_again_lets_the_job_resume(job, caplog, saver, stuck):
    save = saver((3, 9, 16), stuck=stuck)
    job.fail(lambda script: loop(script, save), Script(("begin", 18)))
    exec("loop(script, save)", {"loop": loop, "script": Script(), "save": save})
    assert (resumed_steps(caplog), job.said("unfit"), Path("best.pt").read_text()) == ([14], [], "16")


def numbered(step):
    np.save(f"models/{len(os.listdir('models'))}.npy", step)


def remove_old(keep):
    for path in sorted(Path("models").glob("*.npy"))[:-keep]:
        path.unlink()


def rotated_before(step):
    remove_old(2)
    np.save(f"models/{step:02}.npy", step)


def rotated_after(step):
    np.save(f"models/{step:02}.npy", step)
    remove_old(3)


def saving(save, train=loop):
    def run(script):
        os.makedirs("models", exist_ok=True)
        train(script, lambda script: script.state.step in (3, 15, 16, 17) and save(script.state.step))

    return run


@each_driver
def test_a_file_that_is_named_after_a_listing_with_a_later_file_steps_aside(job, train):
    job.fail(saving(numbered, train), Script(("begin", 18)))
    assert "a repeated step lists the folder of models/1.npy" in job.steps_aside(saving(numbered, train), Script())
    assert len(os.listdir("models")) == 4


@pytest.mark.parametrize("save", [rotated_before, rotated_after])
def test_the_removal_of_old_files_resumes(job, caplog, save):
    job.fail(saving(save), Script(("begin", 18)))
    exec("run(script)", {"run": saving(save), "script": Script()})
    assert (resumed_steps(caplog), job.said("unfit")) == ([14], [])
    assert sorted(os.listdir("models"))[-2:] == ["16.npy", "17.npy"]
