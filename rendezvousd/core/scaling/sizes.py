"""Remember the sizes at which a job has trained, and undo a growth after which it cannot (Failed growth)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import FAILED_GROWTH, NO_STEP_AFTER_GROWTH
from rendezvousd.common.model import Outcome
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.failures.culprits import error_in, is_repeated_on_purpose, recap_of, to_blame
from rendezvousd.core.job import Job
from rendezvousd.core.round import Round
from rendezvousd.core.scaling.state import Sizes, Stretch

STRETCHES_MAX = 12  # the newest ones are kept


def settle(job: Job) -> Job:
    """Note the steps of the last round once it is over, and what follows if it was enlarged and has made none.

    Rule "Failed growth": If a job has made steps, and a larger round fails twice alike before its first one, the job
    goes back to its former size. These two failures use no restart. A larger round that succeeds without a step is not
    repeated, and raises an alert.
    Why: A script may be unable to resume at another size, and the job was healthy until we let the nodes in.
    Checked in tests/daemon/unit/core/scaling/test_sizes.py.

    The limit ends if the former size fails alike too, or when an operator sets the job's options.
    """
    round_, sizes = job.round, job.scaling.sizes
    if round_ is None or round_.number == sizes.round or not (round_.final or job.ending is not None):
        return job
    made = _stretch(job, round_)
    error = _error_before_steps(job, round_)
    is_larger = _is_larger(job, round_)
    job = _with(job, round=round_.number, growth_error=error if is_larger or job.nodes_max else 0)
    if made is not None and not _is_trial(made, round_):
        return _with(job, stretches=_joined(sizes.stretches, made), trained_nodes=len(round_.seats))
    if error and error == sizes.growth_error:
        return _go_back(job, round_) if is_larger else replace(job, nodes_max=0)
    if is_larger and job.ending is not None and job.ending.outcome is Outcome.SUCCEEDED and job.ending.cause is None:
        text = f"round {round_.number} has made no step after the job grew to {round_.world_size} ranks"
        return alerts.add(job, NO_STEP_AFTER_GROWTH, f"{text}; check that the script has finished its training")
    return job


def excuse(job: Job) -> Job:
    """Before the root cause of a broken round is fixed, note whether the growth may be the reason for its failure."""
    round_, sizes = job.round, job.scaling.sizes
    if round_ is None or round_.broken_at is None or round_.final or not round_.has_ended:
        return job
    error = _error_before_steps(job, round_) if _is_larger(job, round_) else 0
    excused_round = round_.number if error and sizes.growth_error in (0, error) else 0
    return job if excused_round == sizes.excused_round else _with(job, excused_round=excused_round)


def describe(job: Job) -> str:
    """Return each size of the job with its steps, for people. Empty: it has trained at only one."""
    stretches = job.scaling.sizes.stretches
    texts = [
        f"{_ranks(it.ranks)} {'for' if it.is_amount else 'to step'} {it.step}{' steps' * it.is_amount}"
        for it in stretches
    ]
    if job.running is not None and stretches and job.running.world_size != stretches[-1].ranks:
        texts.append(f"{_ranks(job.running.world_size)} since then")
    return f"the job has trained on {', '.join(texts)}" if len(texts) > 1 else ""


def _ranks(count: int) -> str:
    return "1 rank" if count == 1 else f"{count} ranks"


def _stretch(job: Job, round_: Round) -> Stretch | None:
    """Return how far the round has trained, by its first member that knows that. None: it has made no step."""
    for recap in filter(None, (recap_of(job, round_, seat.uid) for seat in round_.seats)):
        if recap.step is not None:
            return Stretch(round_.world_size, recap.step)
        if recap.counted_step:
            return Stretch(round_.world_size, recap.counted_step, recap.counts_from_round)
    return None


def _joined(stretches: tuple[Stretch, ...], new: Stretch) -> tuple[Stretch, ...]:
    if not stretches or (stretches[-1].ranks, stretches[-1].is_amount) != (new.ranks, new.is_amount):
        return (*stretches, new)[-STRETCHES_MAX:]
    step = stretches[-1].step + new.step if new.is_amount else new.step
    return (*stretches[:-1], replace(new, step=step))


def _is_larger(job: Job, round_: Round) -> bool:
    """Return whether the round has more nodes than the last one that has trained, and the job may have that size again.
    `--rescue` has its own rules for a resume that fails, and `same_training=0` turns ours off."""
    if not round_.same_training or not job.spec.min_nodes <= job.scaling.sizes.trained_nodes < len(round_.seats):
        return False
    return not any(job.nodes[seat.uid].rescue_wire for seat in round_.seats if seat.uid in job.nodes)


def _error_before_steps(job: Job, round_: Round) -> int:
    """Return the error with which the script has broken the round before its first step. 0: there is none."""
    if round_.cause is None or not round_.cause.kind.is_failure or is_repeated_on_purpose(job, round_):
        return 0
    blamed = [round_.index[uid] for uid in to_blame(job, round_) if uid in round_.index]
    if blamed and min(blamed) >= job.scaling.sizes.trained_nodes:
        return 0  # only new nodes have failed, so the rules for bad hosts apply
    made = _stretch(job, round_)
    return error_in(round_.cause) if made is None or _is_trial(made, round_) else 0


def _is_trial(made: Stretch, round_: Round) -> bool:
    """Return whether the only update of a failed round may be the one that torch's checkpoints make before a load."""
    return made.is_amount and made.step == 1 and round_.cause is not None


def _go_back(job: Job, round_: Round) -> Job:
    nodes = job.scaling.sizes.trained_nodes
    text = (
        f"the script has failed twice before its first step at {_ranks(round_.world_size)}, so it may be unable to "
        f"resume at another size; the job goes back to {nodes} node{'s' * (nodes > 1)}, "
        "and `rdzvctl scale` lets it grow again"
    )
    return alerts.add(replace(job, nodes_max=nodes), FAILED_GROWTH, text)


def _with(job: Job, **changes: object) -> Job:
    sizes: Sizes = replace(job.scaling.sizes, **changes)
    return replace(job, scaling=replace(job.scaling, sizes=sizes))
