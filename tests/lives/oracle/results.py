"""Exit code 0 means the weights, the samples and the files of the same program without us."""

import itertools
import re

from tests.lives.history import History
from tests.lives.oracle.problem import Problem
from tests.lives.oracle.stretches import Start, stretches_of
from tests.lives.programs.program import EPOCH_STEPS

OWN_RESUMES = 8  # at most this many are tried


def problems_of_results(jobs, program, reference):
    """`reference` returns the plain jobs for a list of starts. Each training and each file may match another list."""
    stretches = [stretch for job in jobs for stretch in stretches_of(job)]
    own = list(filter(None, (stretch.own_start() for stretch in stretches)))
    ways = list(_ways_back(own, program))
    is_resized = any(stretch.start.world != 2 for stretch in stretches)
    # Without us, Lightning begins the epoch's data again at such a checkpoint. So no plain run has these weights.
    is_repaired = program.driver == "lightning" and any(start.step % EPOCH_STEPS for start in own)
    is_exact = not is_resized and not is_repaired
    # At another size, a loader reads another number of batches ahead, and the steps draw another number of times.
    has_other_order = is_resized and program.has("shuffle_buffer")
    differences = []
    for training in range(program.trainings):
        by_way = (list(_of_training(reference(starts), jobs, training, is_exact, has_other_order)) for starts in ways)
        from_plain_run = next(by_way)
        if from_plain_run and all(by_way):
            differences += from_plain_run
    if is_exact and not differences:
        # Under torchrun too, a script that starts again leaves the files of its earlier tries.
        has_leftovers = len(own) > program.trainings or program.has("new_folder") or program.has("stop")
        has_leftovers |= program.driver == "lightning" and any(job.has_new_settings for job in jobs)  # as `-v1`
        references = itertools.chain(map(reference, ways), _interrupted_alike(ways, stretches, reference))
        differences += _of_files(references, jobs, has_leftovers)
    console = "".join(job.console for job in jobs)
    kinds = frozenset(History(jobs).kinds())
    return [Problem(rule, f"{text}, in the run `{jobs[-1].run}`", console, kinds) for rule, text in differences]


def _ways_back(own, program):
    """Yield the plain run, and then the ways in which the job may have gone back to the script's checkpoints."""
    yield (Start(),)
    fresh = [Start(), *(start for start in own if start.training == start.step == 0)][-1]
    if not program.has("estimated_length"):  # no other script depends on its round
        fresh = fresh._replace(round=1)
    resumes = sorted({start[:2]: start for start in own if start.step or start.world != fresh.world}.values())
    resumes = [start for start in resumes if start.step or start.training]
    subsets = (it for count in range(len(resumes), -1, -1) for it in itertools.combinations(resumes, count))
    for subset in itertools.islice(subsets, OWN_RESUMES):
        yield (fresh, *subset)
    if program.driver == "trainer" and any(start.world != fresh.world for start in resumes):
        yield (fresh, *(start._replace(world=fresh.world) for start in resumes))  # we keep its global batch


def _interrupted_alike(ways, stretches, reference):
    """Yield the plain runs that train as far as the job did, before they go back to the same checkpoints.

    A script that ends early after its resume leaves the files of those steps, under torchrun too.
    """
    reached = {}
    furthest = {}
    for stretch in stretches:
        training = stretch.start.training
        if start := stretch.own_start():
            reached[start[:2]] = furthest.get(training, 0)
        furthest[training] = max([furthest.get(training, 0), *stretch.weights])
    # A fault may have come between the last update and the files of its step.
    for (fresh, *resumes), unfinished in itertools.product(ways, (0, 1)):
        starts = [start._replace(reached=reached[start[:2]] - unfinished) for start in resumes]
        if any(start.reached > start.step for start in starts):
            plain = reference((fresh, *starts))
            loaded = {stretch.start[:2] for job in plain for stretch in stretches_of(job)}
            if all(start[:2] in loaded for start in starts):
                yield plain


def _ends(jobs, training):
    """Return the reports of the last round in which all ranks have finished a training, by rank."""
    for job in reversed(jobs):
        ends = [report for report in job.reports if (report.place, report.training) == ("finished", training)]
        for last in reversed(ends):
            by_rank = {report.rank: report for report in ends if report.round == last.round}
            if len(by_rank) == last.world:
                return by_rank
    return {}


def _of_training(plain, jobs, training, is_exact, has_other_order):
    wanted = _ends(plain, training)
    got = _ends(jobs, training)
    if not got or not wanted:
        yield "no result", f"training {training} has not finished"
        return
    if len({report.weights for report in got.values()}) > 1:
        yield "replicas", f"the ranks end training {training} with different weights"
    for rank, report in sorted(got.items()):
        right = wanted.get(rank, wanted[0])
        names = [name for name in right.values if right.values[name] != report.values.get(name)]
        # Then an unfinished epoch has other samples, and still none of them twice.
        is_reordered = has_other_order and sorted(report.uses) == sorted(right.uses)
        if report.uses != right.uses and not is_reordered:
            yield _of_samples(right, report, is_exact, has_other_order)
            return
        if is_exact and report.weights != right.weights:
            yield "weights", f"rank {rank} ends training {training} with other weights"
            return
        if is_exact and names:
            yield "values", f"rank {rank} ends training {training} with other {', '.join(names)}"
            return


def _of_samples(right, report, is_exact, has_other_order):
    surplus = [got - wanted for wanted, got in zip(right.uses, report.uses, strict=True)]
    left_out = -sum(count for count in surplus if count < 0)
    repeated = sum(count for count in surplus if count > 0)
    batch = len(right.uses) // EPOCH_STEPS
    most_lacking = 2 if has_other_order else 1  # the unfinished epoch may lack the same sample
    is_one_epoch_mixed = abs(left_out - repeated) <= batch and min(surplus) >= -most_lacking
    rule = "other samples" if not is_exact and is_one_epoch_mixed else "samples"
    return rule, f"training {report.training} has left out {left_out} samples and repeated {repeated}"


def _files(jobs):
    """Lightning adds a version to the name of a file that exists."""
    found = {}
    for report in [report for job in jobs for report in job.reports if report.place == "exit"][-1:]:
        for name, contents in report.files.items():
            found.setdefault(re.sub(r"-v\d+", "", name), []).extend(contents)
    return found


def _of_files(references, jobs, has_leftovers):
    def differing(files):
        return {name for name, contents in files.items() if not set(contents) <= set(got.get(name, ()))}

    got = _files(jobs)
    wanted = _files(next(references))
    # A Trainer makes its saved step again with the later weights, and logs the norm of those gradients.
    resumes = [stretch for job in jobs for stretch in stretches_of(job)][1:]
    repeated = tuple(f", grad_norm of step {stretch.first}" for stretch in resumes)
    wrong = {name for name in differing(wanted) if not name.endswith(repeated)}
    while wrong and (resumed := next(references, None)):
        if resumed[-1].has_succeeded:
            wrong &= differing(_files(resumed))
    if missing := sorted(wrong - got.keys()):
        yield "missing files", ", ".join(missing)
    if other := sorted(wrong & got.keys()):
        yield "files", f"these differ: {', '.join(other)}"
    further = sorted(name for name, contents in got.items() if len(contents) > len(wanted.get(name, ())))
    if further and not has_leftovers:
        yield "further files", ", ".join(further)
