"""What one round has done in one training."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.lives.history import Job
from tests.lives.programs.program import EPOCH_STEPS, EVERY

GIVEN_CHECKPOINT = "the last checkpoint of this training"  # to a trainer that has asked for none


class Start(NamedTuple):
    """A start of the script from its own checkpoint of this step, or from nothing."""

    training: int = 0
    step: int = 0
    world: int = 2
    round: int = 1
    reached: int = 0  # the script had trained up to this step before, if that is beyond its checkpoint


@dataclass
class Stretch:
    job: Job
    start: Start
    first: int | None = None  # the first step that it has begun
    weights: dict[int, str] = field(default_factory=dict)  # of rank 0, after each step
    last: int = 0  # that any rank has begun
    last_gradients: int = 0  # the step up to which any rank has got them
    has_finished: bool = False

    def own_start(self):
        """Return the start from which it may have trained without a saved step, or None.

        A snapshot of the checkpoint's step looks the same.
        """
        if self.first is None:
            return self.start if self.has_finished and self.start.step else None
        step = self.first - 1
        is_given = GIVEN_CHECKPOINT in self.job.console and 0 in (step % EVERY, step % EPOCH_STEPS)
        return self.start._replace(step=step) if step == self.start.step or is_given else None

    def happenings(self):
        key = (self.start.round, self.start.training)
        return [it for it in self.job.happenings if (it.report.round, it.report.training) == key]


def stretches_of(job):
    found = {}
    for report in job.reports:
        key = (report.round, report.training)
        if report.place == "start":
            found.setdefault(key, Stretch(job, Start(report.training, report.step, report.world, report.round)))
        elif report.place in ("begin", "gradients"):
            found[key].first = found[key].first or report.step
            found[key].last = max(found[key].last, report.step)
            if report.place == "gradients":
                found[key].last_gradients = max(found[key].last_gradients, report.step)
        elif report.place == "updated" and report.rank == 0:
            found[key].weights[report.step] = report.weights
        elif report.place == "finished":
            found[key].has_finished = True
    return list(found.values())
