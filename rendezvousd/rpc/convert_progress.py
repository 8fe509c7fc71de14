"""Convert the progress in a node's heartbeat, and limit each of its fields."""

from __future__ import annotations

from itertools import islice

from google.protobuf.message import DecodeError

from rendezvousd.common.model import Progress, Snapshots, Tally
from rendezvousd.common.risk import Loss, Risk
from rendezvousd.rpc.bounds import NUMBER_MAX, SLOTS_MAX, bounded_struct, cut, share
from rendezvousd.rpc.convert import UID_BYTES
from rendezvousd.rpc.convert_work import RESCUE_BYTES
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import read_unsaved

# A node with more is parsed in full each time. A launcher sends about 5 KB at most.
PROGRESS_BYTES = 8192
# A launcher sends less: the page that it shares with a worker has 1016 bytes for all facts.
FACTS_MAX = 64
FACT_BYTES = 256  # of a name, and of a value
_FOR_PEOPLE = frozenset(("startup", "progress"))


def read_end(data: bytes) -> tuple[Progress | None, bytes]:
    """Return the progress and the serialised Startup at the end of a heartbeat. Raises ValueError for other fields."""
    if not data:
        return None, b""
    try:
        report = pb.NodeReport.FromString(data) if len(data) <= PROGRESS_BYTES else pb.NodeReport()
    except DecodeError as error:
        raise ValueError(error) from None
    fields = {field.name for field, _ in report.ListFields()}
    if not fields or not fields <= _FOR_PEOPLE:
        raise ValueError("other fields than progress have changed")
    progress = read_progress(report.progress) if "progress" in fields else None
    return progress, report.startup.SerializeToString() if "startup" in fields else b""


def read_progress(it: pb.Progress) -> Progress:
    """Return the values of a message. Values that no worker can report are cut, not refused."""
    return Progress(
        workers=min(it.workers, SLOTS_MAX),
        step=min(it.step, NUMBER_MAX) if it.HasField("step") else None,
        idle_s=min(it.idle_ms, NUMBER_MAX) / 1000,
        step_s=min(it.step_us, NUMBER_MAX) / 1e6,
        slowest=min(it.slowest_local_rank, SLOTS_MAX),
        slowest_s=min(it.slowest_step_us, NUMBER_MAX) / 1e6,
        own=share(it.own),
        busiest=min(it.busiest_local_rank, SLOTS_MAX),
        busiest_own=share(it.busiest_own),
        phase=cut(it.phase, FACT_BYTES, one_line=True),
        facts={
            cut(name, FACT_BYTES, one_line=True): cut(value, FACT_BYTES, one_line=True)
            for name, value in islice(it.facts.items(), FACTS_MAX)
        },
        tally=read_tally(it.tally) if it.HasField("tally") else None,
        snapshots=_snapshots(it.snapshots) if it.HasField("snapshots") else None,
        risk=_risk(it.risk) if it.HasField("risk") else None,
        counted_steps=min(it.counted_steps, NUMBER_MAX),
        own_step=min(it.own_step, NUMBER_MAX) if it.HasField("own_step") else None,
        unsaved=read_unsaved(it),
        saves_at_stop=it.saves_at_stop,
    )


def _risk(risk: pb.Risk) -> Risk:
    why = cut(risk.why, RESCUE_BYTES, one_line=True)
    return Risk(
        worker=bounded_struct(Loss, risk.worker),
        host=bounded_struct(Loss, risk.host),
        why=why,
        interval_ms=min(risk.interval_ms, NUMBER_MAX),
        cost_us=min(risk.cost_us, NUMBER_MAX),
    )


def _snapshots(it: pb.Snapshots) -> Snapshots:
    return Snapshots(in_memory=min(it.in_memory, NUMBER_MAX), in_folder=min(it.in_folder, NUMBER_MAX))


def read_tally(it: pb.Tally) -> Tally:
    """Return the values of a message, cut as in `read_progress`."""
    return Tally(
        round_uid=it.round_uid[:UID_BYTES],
        age_s=min(it.age_us, NUMBER_MAX) / 1e6,
        span_s=min(it.span_us, NUMBER_MAX) / 1e6,
        worked_s=min(it.worked_us, NUMBER_MAX) / 1e6,
        phases_s=min(it.phases_us, NUMBER_MAX) / 1e6,
        rescues_s=min(it.rescues_us, NUMBER_MAX) / 1e6,
        checkpoints_s=min(it.checkpoints_us, NUMBER_MAX) / 1e6,
        checkpoints=min(it.checkpoints, NUMBER_MAX),
        compiled_s=min(it.compiled_us, NUMBER_MAX) / 1e6,
        least_compiled_s=min(it.least_compiled_us, NUMBER_MAX) / 1e6,
        shares_snapshots=it.shares_snapshots,
        intervals=min(it.intervals, NUMBER_MAX),
        advanced=min(it.advanced, NUMBER_MAX),
        first_step=min(it.first_step, NUMBER_MAX) if it.HasField("first_step") else None,
        last_step=min(it.last_step, NUMBER_MAX) if it.HasField("last_step") else None,
        done=it.done,
    )
