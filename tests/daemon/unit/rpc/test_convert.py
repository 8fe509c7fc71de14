"""No field of a message is forgotten when it is converted, on both sides of the wire."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from immutables import Map

from rdzv.node.agent.model import NodeReport, Rescuing, Returned, Work, WorkerGroup
from rdzv.node.connection import convert as node
from rendezvousd.common.model import Collective, Hang, Rescue, RescuePlan, RescueState, RoundUid, WorkerEvidence
from rendezvousd.common.pauses import LongestPause, Pauses, StoppedPause, WorkerPause
from rendezvousd.core.assignment import Assigned
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round
from rendezvousd.core.settings import Limits
from rendezvousd.rpc import convert as daemon
from rendezvousd.rpc import convert_work, replies
from rendezvousd.v1 import rendezvous_pb2 as pb

pytestmark = pytest.mark.smoke

M = TypeVar("M", bound=Message)

LIMITS = Limits()
NOW = 1000.0


def filled(message: type[M]) -> M:
    """Return a message in which every field has a value of its own."""
    values: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        if field.type == FieldDescriptor.TYPE_STRING:
            values[field.name] = f"the {field.name}"
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            values[field.name] = [{}]  # a list of one empty message
        else:
            values[field.name] = True if field.type == FieldDescriptor.TYPE_BOOL else field.number
    return message(**values)


def through_the_launcher(message: pb.Assigned) -> pb.Assigned:
    """Return the assignment as the launcher returns it."""
    desired = node.desired_state(pb.DesiredState(assigned=message), NOW)
    assert desired is not None
    report = NodeReport(worker_group=WorkerGroup(assignment=desired.status))  # type: ignore[arg-type]
    return _reported(report).worker_group.assignment


def watermark_through_the_launcher(message: pb.JobWatermark) -> pb.JobWatermark:
    desired = node.desired_state(pb.DesiredState(watermark=message, waiting=pb.Waiting()), NOW)
    assert desired is not None
    return _reported(NodeReport(watermark=desired.watermark)).watermark


def _reported(report: NodeReport) -> pb.NodeReport:
    identity = node.LauncherIdentity(run_id="job", node_uid="n", node_name="n", spec=pb.Spec())
    return node.node_state(identity, report, address="h", age_ms=lambda _: 0)


def assigned_by_the_daemon(message: pb.Assigned) -> pb.Assigned:
    """Return the message that a daemon sends for the same assignment."""
    seat = Seat(
        uid=NodeUid("n"),
        name="n",
        group_rank=message.group_rank,
        slots=message.slots,
        first_rank=message.first_rank,
        role="r",
        role_first_rank=message.role_first_rank,
        role_world_size=message.role_world_size,
        address=message.master_addr,
        port=message.master_port,
        offer_id=message.master_offer_id,
    )
    round_ = Round(
        uid=RoundUid(message.round_uid),
        number=message.round,
        seats=(seat,) * message.group_size,
        index=Map(),
        world_size=message.world_size,
        restart_count=message.restart_count,
        sealed_at=0.0,
        admitted=False,
        notice=message.notice,
        host_seat=message.host_seat,
        same_training=message.same_training,
        elastic_nodes=message.elastic_nodes,
        scripts=tuple(message.scripts),
        alike_roles=tuple(message.alike_roles),
    )
    desired = Assigned(round=round_, seat=seat)
    return replies.status_pb(desired, message.max_restarts, message.store_generation).assigned


def read_by_the_daemon(message: pb.Assigned) -> pb.Assigned:
    """Return what the daemon keeps of an assignment that a node reports."""
    kept = daemon._assignment(message, LIMITS)
    return pb.Assigned(**{name: getattr(kept, name) for name in kept.__struct_fields__})


OF_SERVICES = {"service", "services"}  # no node returns them, and the round above has none
OF_PROGRAMS = {"scripts", "alike_roles"}  # no node returns them
# what converts a message to our value and back, and the fields that are left out on purpose
CONVERSIONS: dict[str, tuple[type[Message], Callable[[Any], Message], set[str]]] = {
    "launcher: assignment": (pb.Assigned, through_the_launcher, {"notice", *OF_SERVICES, *OF_PROGRAMS}),
    "launcher: watermark": (pb.JobWatermark, watermark_through_the_launcher, set()),
    "launcher: failure": (pb.Failure, lambda f: node._failure_pb(node._failure(f, NOW), f.age_ms), set()),
    "daemon: assignment": (pb.Assigned, assigned_by_the_daemon, OF_SERVICES),
    "daemon: reported assignment": (
        pb.Assigned,
        read_by_the_daemon,  # the worker group has the round; the job has the others
        {"round", "round_uid", "max_restarts", "store_generation", "notice", *OF_SERVICES, *OF_PROGRAMS},
    ),
    "daemon: watermark": (
        pb.JobWatermark,
        lambda w: replies.watermark_pb(daemon._watermark(w, LIMITS), w.job_uid),
        set(),
    ),
    "daemon: failure": (pb.Failure, lambda f: replies._failure_pb(daemon._failure(f, LIMITS)), {"preceding"}),
}


@pytest.mark.parametrize("name", CONVERSIONS)
def test_every_field_is_converted(name: str) -> None:
    kind, convert, left_out = CONVERSIONS[name]
    message = filled(kind)
    converted = convert(message)
    lost = {f.name for f in kind.DESCRIPTOR.fields if getattr(converted, f.name) != getattr(message, f.name)}
    assert lost == left_out


def test_what_a_worker_does_arrives_complete() -> None:
    """From the launcher to the daemon."""
    call = {"group": "1", "number": 2, "name": "all_reduce 3", "pending": True}
    values = {
        "rank": 3, "local_rank": 4, "pid": 5, "idle_s": 6.0, "limit_s": 7.0, "process_state": "S", "moves_data": True,
        "stack": ("f (x.py:1)",), "answers": True, "no_stack": "why", "is_awaited": True, "steps": 9, "loader_pid": 10,
        "pause": WorkerPause(step=0, place=11, is_long=True, works=True), "waits_for": "terminal",
        "living_threads": ("uploader at f (x.py:2)",), "computes": True,
    }  # fmt: skip
    sent = WorkerEvidence(**values, collectives=(Collective(**call),))  # type: ignore[arg-type]
    hang = Hang(suspected=True, check=8, workers=(sent,), no_progress=True)
    message = node._hang_pb(hang)
    assert daemon._hang(message) == hang
    assert {field.name for field, _ in message.workers[0].ListFields()} == {
        field.name for field in pb.WorkerEvidence.DESCRIPTOR.fields
    }


@pytest.mark.parametrize("step", [None, 0])
def test_pauses_arrive_complete(step: int | None) -> None:
    stopped = StoppedPause(round=1, step=step, places=(2,), was_long=True, restarts=3, max_restarts=4, has_passed=True)
    sent = Pauses(longest=(LongestPause("upload", 400),), stopped=stopped)
    message = node._work_pb(Work(returned=Returned(pauses=sent)))
    assert convert_work.read_work(message).for_failures.pauses == sent
    assert node._job_work(pb.JobWork(pauses=message.pauses)).pauses == sent


@pytest.mark.parametrize("state", list(RescueState)[1:])
def test_a_rescue_arrives_complete(state: RescueState) -> None:
    sent = Rescue(state=state, step=8, text="rank 1 has rescued step 8", is_local=True)
    assert pb.Rescue.State.Name(state) == state.name
    assert convert_work.read_work(node._work_pb(Work(rescuing=Rescuing(rescue=sent)))).for_rescue.rescue == sent


@pytest.mark.parametrize("state", [-1, 6, 2**31 - 1])
def test_a_rescue_with_bad_values_is_made_harmless(state: int) -> None:
    found = convert_work.read_work(
        pb.Work(rescue=pb.Rescue(state=state, step=2**64 - 1, text="a\n\x1b[2J" * 10**5))
    ).for_rescue.rescue
    assert (found.state, found.step) == (RescueState.NONE, daemon.NUMBER_MAX)
    assert found.text.isprintable()
    assert len(found.text.encode()) < 2 * convert_work.RESCUE_BYTES


def test_the_plan_of_a_rescue_arrives_complete_and_may_be_absent() -> None:
    work = node._job_work(pb.JobWork(rescue=filled(pb.RescuePlan), can_rescue=True))
    plan = RescuePlan(round_uid="the round_uid", writer="the writer_uid", outcome="the outcome", saved=True, step=5)
    assert (work.rescue, work.can_rescue) == (plan, True)
    absent = node._job_work(pb.JobWork())
    assert (absent.rescue, absent.can_rescue) == (None, False)
