"""The marker in the type of each field says truly whether the record or the history stores it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, get_type_hints

import pytest
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.core.durability import Durability
from rendezvousd.core.job import Job
from rendezvousd.core.persistence.findings import findings_of
from rendezvousd.core.persistence.record_writer import dump
from tests.support.job_sim import JobSim, failure

pytestmark = pytest.mark.smoke

OWNERS = ("identity", "failures", "diagnosis", "scaling", "rescue", "status")
UNREADABLE = object()


def failed_job() -> Job:
    """Return a job with a node, a broken round and an ending."""
    sim = JobSim("1")
    (node,) = sim.run("a")
    node.fail(sim.now, failure(0))
    sim.report(node)
    return sim.job


JOB = failed_job()


def part_of(job: Job, part: str) -> Any:
    return job if part == "job" else next(iter(job.nodes.values())) if part == "node" else getattr(job, part)


def changed(part: str, name: str, value: object) -> Job:
    old = part_of(JOB, part)
    new = replace(old, **{name: value})
    if part == "node":
        return replace(JOB, nodes=JOB.nodes.set(old.uid, new))
    return new if part == "job" else replace(JOB, **{part: new})


def markers(struct: Struct, name: str) -> tuple[Durability, ...]:
    return getattr(get_type_hints(type(struct), include_extras=True)[name], "__metadata__", ())


def all_fields() -> Iterator[tuple[str, str]]:
    for part in ("job", "node", "round", "ending", *OWNERS):
        names = part_of(JOB, part).__struct_fields__
        yield from ((part, name) for name in names if part != "job" or name not in OWNERS)


def record(job: Job) -> object:
    written = dump(job)
    return written.head, written.parts


def is_read_by(write: Callable[[Job], object], part: str, name: str) -> bool:
    """Return whether another value of this field changes what `write` returns, or makes it fail."""
    usual = write(JOB)
    try:
        return any(write(changed(part, name, value)) != usual for value in (None, UNREADABLE))
    except (AttributeError, TypeError):
        return True


@pytest.mark.parametrize(("part", "name"), list(all_fields()))
def test_a_field_is_marked_as_it_is_stored(part: str, name: str) -> None:
    marked = markers(part_of(JOB, part), name)
    assert marked, "give its type a marker of rendezvousd/core/durability.py"
    assert is_read_by(record, part, name) == (Durability.RECORD in marked)
    if part in OWNERS:
        assert is_read_by(findings_of, part, name) == (Durability.HISTORY in marked)
