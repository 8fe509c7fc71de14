"""The end of a heartbeat: the start and progress of a node's workers, and `seq`. See NodeReport in rendezvous.proto."""

from __future__ import annotations

from itertools import islice

from google.protobuf.message import DecodeError

from rendezvousd.core.progress import Progress
from rendezvousd.rpc.convert import NUMBER_MAX, SLOTS_MAX, cut
from rendezvousd.v1 import rendezvous_pb2 as pb

# A node with more is parsed in full each time. A launcher sends about 5 KB at most.
PROGRESS_BYTES = 8192
_FOR_PEOPLE = frozenset(("startup", "progress"))
# A launcher sends less: the page that it shares with a worker has 1016 bytes for all facts.
FACTS_MAX = 64
FACT_BYTES = 256  # of a name, and of a value


def read_end(data: bytes) -> tuple[Progress | None, bytes]:
    """Return the progress and the serialised Startup at the end of a report. Raises ValueError for other fields."""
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
    """Return the values of a message. They decide nothing, so what no worker can report is cut, not refused."""
    return Progress(
        workers=min(it.workers, SLOTS_MAX),
        step=min(it.step, NUMBER_MAX) if it.HasField("step") else None,
        idle_s=min(it.idle_ms, NUMBER_MAX) / 1000,
        step_s=min(it.step_us, NUMBER_MAX) / 1e6,
        slowest=min(it.slowest_local_rank, SLOTS_MAX),
        slowest_s=min(it.slowest_step_us, NUMBER_MAX) / 1e6,
        phase=cut(it.phase, FACT_BYTES, one_line=True),
        facts={
            cut(name, FACT_BYTES, one_line=True): cut(value, FACT_BYTES, one_line=True)
            for name, value in islice(it.facts.items(), FACTS_MAX)
        },
    )


def progress_pb(it: Progress, age_s: float) -> pb.Progress:
    """Return the message for a progress that was received `age_s` ago."""
    return pb.Progress(
        workers=it.workers,
        step=it.step,
        idle_ms=round((it.idle_s + age_s) * 1000),
        step_us=round(it.step_s * 1e6),
        slowest_local_rank=it.slowest,
        slowest_step_us=round(it.slowest_s * 1e6),
        phase=it.phase,
        facts=it.facts,
    )
