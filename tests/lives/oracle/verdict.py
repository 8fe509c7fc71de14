"""All rules for all runs of a life."""

import functools
from dataclasses import dataclass, field

from tests.lives.life import ENDS
from tests.lives.oracle.excuses import excuse_for
from tests.lives.oracle.problem import Problem
from tests.lives.oracle.progress import problems_of_progress
from tests.lives.oracle.results import problems_of_results
from tests.lives.oracle.stepping_aside import (
    causes_of,
    has_ended_in_doubt,
    is_refused,
    problems_of_stepping_aside,
    rounds_after,
)
from tests.lives.oracle.stretches import Start, stretches_of

ROUNDS_OF_A_BUG = 7  # the first one, three without progress, a probe, and two around it
ROUNDS_OF_A_SUSPICION = 12  # four for the rescue, four for a checkpoint, one without both, and three without progress
ROUNDS_WITHOUT_EVENTS = 2  # the first one, and one that refuses its saved step


class BrokenProgram(Exception):
    """Without us, a sound program has failed, or one with a bug has not. This is a fault of its habits."""


@dataclass
class Verdict:
    problems: list[Problem] = field(default_factory=list)
    excuses: list[str] = field(default_factory=list)
    has_stepped_aside: bool = False

    @property
    def rules(self):
        return sorted({problem.rule for problem in self.problems})


def evaluate(program, history, reference):
    """`reference` returns the plain jobs for the script's argument and a list of starts. Raises BrokenProgram."""
    [plain] = reference("0", (Start(),))
    if plain.has_succeeded == program.has("bug"):
        raise BrokenProgram(plain.console)
    judged = [job for job in history.jobs if job.run != "export"]
    begun = [job for job in judged if not is_refused(job)]
    problems = [problem for job in begun for problem in _problems_of_job(job, program, reference)]
    for run, argument in (("main", "0"), ("copy", "0"), ("sibling", "1")):
        jobs = history.jobs_of(run)
        if jobs and plain.has_succeeded:
            problems += problems_of_progress(jobs, program, _after_aside(judged))
            if jobs[-1].has_succeeded:
                problems += problems_of_results(jobs, program, functools.partial(reference, argument))
    problems += [Problem("saved step", complaint) for complaint in history.complaints]
    for number, job in enumerate(judged):
        problems += problems_of_stepping_aside(job, program, judged[:number])
    verdict = Verdict(has_stepped_aside=any(map(causes_of, judged)))
    for problem in dict.fromkeys(problems):
        if excuse := excuse_for(problem):
            verdict.excuses.append(excuse.name)
        else:
            verdict.problems.append(problem)
    return verdict


def _after_aside(jobs):
    looks = (number for number, job in enumerate(jobs) if job.run == "evaluation" and causes_of(job))
    return [
        next((job for job in jobs[number:] if job.run == run), None) for number in looks for run in ("main", "copy")
    ]


def _problems_of_job(job, program, reference):
    def problem(rule, text, *circumstances):
        return Problem(
            rule, f"a job of the run `{job.run}` {text}", job.console, frozenset((*job.acts, *circumstances))
        )

    was_ended = any(happening.event.kind in ENDS for happening in job.happenings)
    rounds = max((report.round for report in job.reports), default=0) - len(rounds_after(job))
    if job.foreign_changes:
        yield problem("foreign files", f"has changed {job.foreign_changes[0]}")
    if job.has_hung:
        yield problem("hangs", "has neither trained nor ended")
    elif job.run == "evaluation":
        if (
            not job.has_succeeded and job.reports and not has_ended_in_doubt(job)
        ):  # a damaged rescue may be refused before the script starts
            yield problem("fails", f"has ended with {job.codes}")
    elif program.has("bug") and job.has_succeeded and not _misses_its_bug(job, reference):
        yield problem("hides a bug", "has succeeded, although the program fails without us")
    elif program.has("bug") and not job.has_succeeded and rounds > len(job.happenings) + ROUNDS_OF_A_BUG:
        has_resumed = job.happenings or any(stretch.own_start() is None for stretch in stretches_of(job)[:1])
        has_resumed = has_resumed or "resuming from the snapshot" in job.console.partition("round 1 is over")[0]
        is_one_suspicion = rounds <= len(job.happenings) + ROUNDS_OF_A_SUSPICION
        circumstance = "first met in a resume" if has_resumed and is_one_suspicion else ""
        yield problem("repeats a bug", f"has taken {rounds} rounds", circumstance)
    elif not program.has("bug") and not job.has_succeeded and not was_ended and not has_ended_in_doubt(job):
        yield problem("fails", f"has ended with {job.codes}, after {job.acts}")
    elif not program.has("bug") and rounds > len(job.happenings) + ROUNDS_WITHOUT_EVENTS:
        kinds = (happening.event.kind for happening in job.happenings)
        yield problem("restarts", f"has taken {rounds} rounds for {len(job.happenings)} events", *kinds)


def _misses_its_bug(job, reference):
    """Return whether the job has begun from nothing at a size at which the plain run ends before its bug."""
    last = stretches_of(job)[-1].own_start()
    return bool(last) and not last.step and reference("0", (Start(world=last.world),))[0].has_succeeded
