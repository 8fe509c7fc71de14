"""A job steps aside only for a habit that explains it, and then does what it would do under torchrun."""

import re

from tests.lives.oracle.problem import Problem
from tests.lives.oracle.stretches import stretches_of

_LINE = re.compile(r"warning: --rescue steps aside: (.*?)\. [A-Z]")
_REFUSAL = re.compile("cannot continue the rescue of --rescue-from: (.*)")
_END = re.compile(r"warning: --rescue ends the job: (.*?)\. The job has stepped aside for that before")
WRITERS = ("checkpoints", "exports_weights")


def causes_of(job):
    return {*_LINE.findall(job.console), *_REFUSAL.findall(job.console), *_END.findall(job.console)}


def has_ended_in_doubt(job):
    """Return whether it has ended in place of stepping aside for the second time."""
    return 92 in job.codes and bool(_END.search(job.console))


def is_refused(job):
    """Return whether it has ended, because it could not continue the rescue that it names."""
    return set(job.codes) == {2} and bool(_REFUSAL.search(job.console))


def rounds_after(job):
    """Return the first round after each time that the job has stepped aside."""
    ends = (re.search(r"round (\d+) is over", job.console[line.end() :]) for line in _LINE.finditer(job.console))
    return set() if is_refused(job) else {int(end[1]) + 1 for end in ends if end}


def problems_of_stepping_aside(job, program, earlier=()):
    """`earlier`: the jobs before this one."""
    if has_ended_in_doubt(job) and not any(_LINE.search(other.console) for other in (*earlier, job)):
        yield Problem("steps aside", "it ends for a second time of stepping aside, and there was no first")
    for cause in sorted(causes_of(job)):
        if not _explains(program, cause):
            yield Problem("steps aside", f"no habit explains that {cause}")
    for stretch in stretches_of(job):
        if stretch.start.round in rounds_after(job) and stretch.first is not None and stretch.own_start() is None:
            yield Problem("resumes aside", f"round {stretch.start.round} begins with step {stretch.first}")


def _explains(program, cause):
    writes_alike = any(map(program.has, WRITERS)) if program.driver == "loop" else program.has("exports_weights")
    shares_paths = program.trainings > 1 and not program.has("own_folders") and writes_alike
    if cause.startswith("the top of an epoch"):
        return program.has("renames_at_the_top")
    if cause.startswith("a repeated step reads"):
        return program.has("average_in_a_file") and "average" in cause
    if cause.startswith("the script reads"):  # a repeated step has added a row twice
        return program.has("summary_in_its_folder") and "summary" in cause
    if cause.startswith("the training has written"):
        return program.has("time_in_a_file_name") and "kept-" in cause
    if cause.startswith("the script has split"):
        return program.has("unseeded_split")
    if cause.startswith("the epoch to resume"):
        return program.has("queue_of_shards")
    if cause.startswith("the script changes"):
        return shares_paths or (program.has("baseline_is_first_best") and "best.pt" in cause)
    return shares_paths and cause.startswith("the script has changed")
