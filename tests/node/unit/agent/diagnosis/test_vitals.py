"""What a node notices by itself, and how it reports and prints alerts."""

from __future__ import annotations

import contextlib
import signal

import pytest

from rdzv.node.agent.diagnosis import symptoms
from rdzv.node.agent.diagnosis.alert_watch import AlertWatch, Sample
from rdzv.node.agent.diagnosis.hang_limits import HangLimits, ProgressWatch, WorkerReading
from rdzv.node.agent.diagnosis.stages import Sign
from rdzv.node.agent.facts import Alerted, Measured, WorkerEnded
from rdzv.node.agent.model import Ended, JobWork, Work
from rdzv.node.agent.orders import Exit, LogLine
from rdzv.node.agent.report import report
from rdzv.node.cli.arguments import UsageError, read
from rdzv.node.cli.job_size import check_size, size_warning
from rdzv.node.cli.options import parse
from rdzv.node.connection.convert import _work_pb
from rdzv.page.own_time import activity_of, split
from rendezvousd.common.alert_kinds import SILENCE_OVER
from rendezvousd.common.model import Outcome
from rendezvousd.common.vitals import Alert, Quiet, RankSpeed, RefusedUpdate, ReplicaSum, Vitals
from rendezvousd.rpc.convert_work import read_work
from tests.node.unit.agent.agent_node import AgentSim, only

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize("text", ["short", "ä\n\x1b[2J" * 900])
def test_an_alert_is_printed_once_and_reported_until_the_daemon_has_it(text):
    sim = AgentSim(watches_work=True).running()
    assert only(sim.receive(Alerted("loader", text)), LogLine).text.isprintable()
    returned = read_work(_work_pb(report(sim.agent).work)).for_diagnosis.alerts
    orders = sim.seat(1, work=JobWork(alerts=(*returned, Alert("loader", "of another node", 1))))
    assert only(orders, LogLine).text == "of another node"
    assert report(sim.agent).work.alerts == ()


@pytest.mark.parametrize("self_test", [False, True])
def test_the_kills_of_a_self_test_put_no_host_under_suspicion(self_test):
    work = JobWork(alerts=(Alert("bad-node", "host b may be bad", 1),))
    assert ("may be bad" in str(AgentSim(self_test=self_test).running().seat(1, work=work))) != self_test


def test_only_the_members_of_its_round_print_the_end_of_a_silence():
    work = JobWork(alerts=(Alert(SILENCE_OVER, "node b was silent", 1),))
    assert only(AgentSim().running().seat(1, work=work), LogLine).text == "node b was silent"
    assert "was silent" not in str(AgentSim().running(2).seat(2, work=work))
    assert "was silent" not in str(AgentSim().seat(2, work=work))


@pytest.mark.parametrize(("number", "line"), [(2, "job succeeded, but NaN"), (1, "job succeeded")])
def test_a_success_never_stands_alone_over_bad_weights(number, line):
    sim = AgentSim(slots=1).running(2)
    sim.ended(0)
    sim.gone()
    end, work = (
        Ended(outcome=Outcome.SUCCEEDED, exit_code=0, may_exit=True),
        JobWork(alerts=(Alert("weights", "NaN", number),)),
    )
    assert only(sim.desired_state(end, watermark=2, work=work), Exit).text == line


def test_checksums_are_reported_when_all_workers_have_one_step():
    sim, steps = AgentSim().running(), []
    for rank, step in (0, 4), (1, 4), (1, 100), (0, 100):
        sim.receive(Measured("r1", ReplicaSum(rank=rank, step=step)))
        steps.append([it.step for it in sim.worker_group.vitals.sums])
    assert steps == [[], [4, 4], [4, 4], [100, 100]]


def test_a_checksum_is_not_paired_with_one_of_the_last_training():
    sim = AgentSim().running()
    for rank, value in (0, 1), (1, 1), (0, 2):
        sim.receive(Measured("r1", ReplicaSum(rank=rank, step=4, value=value)))
    assert [it.value for it in sim.worker_group.vitals.sums] == [1, 1]


def test_vitals_arrive_complete():
    sent = Vitals(
        quiet=Quiet("no-exit", 3, "note"),
        speeds=(RankSpeed(rank=1, window=2, own=0.3, data=0.1, probe_ns=5, device=2**33 - 1, on_gpu=True),),
        refused=(RefusedUpdate(rank=1, step=2, is_origin=True, batch="b"),),
        sums=(ReplicaSum(rank=1, step=2, group=3, value=2**32 - 1, heals=True),),
    )
    assert read_work(_work_pb(Work(vitals=sent))).for_diagnosis.vitals == sent


def silences(reading, sees_steps=True, after_s=180):
    watch, found = AlertWatch(after_s=after_s), {}
    watch.begin_round(expects_steps=sees_steps, has_peers=False)
    for now in range(800):
        fields = {"changed": 0} | reading(now)
        watch.update(
            Sample(readings=[WorkerReading(**fields)], signs=Sign.STEP if "updates" in fields else Sign.NONE), now
        )
        found[watch.quiet] = None
    return [(it.kind, it.seconds, bool(it.note)) for it in found if it is not None]


def test_a_silence_is_reported_at_growing_intervals():
    assert silences(lambda _: {}) == [("no-first-step", it, False) for it in (180, 360, 720)]
    assert silences(lambda now: {"fetches": min(now, 200)})[:2] == [
        ("no-first-step", 180, True),
        ("no-first-step", 360, False),
    ]
    assert silences(lambda now: {"is_left": now > 500}, sees_steps=False) == [("no-exit", 180, False)]


def test_healthy_workers_are_not_silent():
    assert not silences(lambda now: {"has_stepped": now > 170})
    assert not silences(lambda _: {}, sees_steps=False)
    assert not silences(lambda _: {}, after_s=0)
    assert not silences(lambda now: {"is_left": True, "updates": now})
    assert not silences(lambda _: {"has_stepped": True, "done": True, "phase": "upload"})


@pytest.mark.parametrize(("exit_s", "first"), [(None, None), (50.0, 350)])
def test_a_worker_that_is_left_is_ended_only_under_the_users_limit(exit_s, first):
    watch = ProgressWatch(HangLimits(learns=True, for_rescue=True, exit_s=exit_s))
    idle = (watch.update({0: WorkerReading(changed=1, done=True, is_left=now >= 300)}, now)[0] for now in range(2000))
    assert next((now for now, it in enumerate(idle) if it.is_overdue), None) == first


@pytest.mark.parametrize(
    ("text", "more", "expected"),
    [
        ("", {"signal": signal.SIGBUS, "shm": (64 << 20, 64 << 20)}, "/dev/shm is full: it has 64 MB"),
        ("", {"signal": signal.SIGBUS}, None),
        ("DataLoader worker (pid 7) is killed by signal: Bus error.", {"shm": (0, 64 << 20)}, "was probably full"),
        ("DataLoader worker (pid 7) is killed by signal: Killed. ", {}, "process 7 of rank 1 was ended by a signal"),
        ("DataLoader worker (pid(s) 7) exited unexpectedly", {"had_oom": True}, "lower num_workers"),
        ("ValueError: Can't find a valid checkpoint at out/checkpoint-4", {}, "does not find out/checkpoint-4"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'last.ckpt'", {}, "all nodes share"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'last.ckpt'", {"is_first_node": True}, None),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'cat.png'", {"shm": (9, 9)}, None),
    ],
)
def test_a_failure_is_named_with_its_cure(text, more, expected):
    more = {"shm": (0, 1 << 36), "had_oom": False, "is_first_node": False} | more
    ended = WorkerEnded(round_uid="r", local_rank=0, exit_code=1, signal=more.pop("signal", 0), at=0, text=text)
    found = symptoms.of_failure(ended, "rank 1", **more)
    assert found is None if expected is None else expected in found.text


@pytest.mark.parametrize(
    ("users", "expected"),
    [
        ({"Process 7": "40.50 GiB"}, []),
        ({"Process 7": "40.50 GiB", "Process 8": "520.00 MiB", "Process 9": "50.00 GiB"}, [8, 9]),
        ({"Including non-PyTorch memory, this process": "40.50 GiB", "Process 9": "50.00 GiB"}, [9]),
    ],
)
def test_a_worker_in_a_container_is_not_another_process_on_its_own_gpu(users, expected):
    text = (
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB. "
        + "".join(f"{user} has {size} memory in use. " for user, size in users.items())
        + "Of the allocated memory 39.00 GiB is allocated by PyTorch, and 900.00 MiB is reserved by PyTorch but "
        "unallocated."
    )
    assert list(symptoms.others_on_gpu(text)) == expected


TWO = {"SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2"}


@pytest.mark.parametrize(
    ("line", "environ", "expected"),
    [
        ("", TWO, "each trains alone: give rdzvrun --nnodes=2 --rdzv-endpoint"),
        ("--standalone", TWO, "no --standalone"),
        ("--rdzv-endpoint=head", TWO, "wait as spares: give rdzvrun --nnodes=2."),
        ("--nnodes=2 --rdzv-endpoint=head", TWO | {"SLURM_STEP_NUM_TASKS": "16"}, "--ntasks-per-node=1"),
        ("", {"OMPI_COMM_WORLD_SIZE": "8", "OMPI_COMM_WORLD_LOCAL_SIZE": "8"}, "ppr:1:node"),
        ("--nnodes=2 --rdzv-endpoint=head", {"PMI_SIZE": "16", "MPI_LOCALNRANKS": "8"}, "16 launchers"),
        ("", {"PYTHON_RDZV_ASKED_NODES": "2 "}, "asks for 2 machines"),
        ("--nnodes=1:2 --rdzv-endpoint=head", TWO, ""),
        ("--nnodes=16 --rdzv-endpoint=head", TWO | {"SLURM_STEP_NUM_TASKS": "16"}, ""),
        ("", TWO | {"SLURM_PTY_PORT": "1"}, ""),
        ("", {"SLURM_NNODES": "9", "SLURM_STEP_NUM_NODES": "1"}, ""),
        ("", {"SLURM_STEP_NUM_NODES": "many"}, ""),
    ],
)
def test_a_job_that_is_too_small_is_named_with_the_option(line, environ, expected):
    found = size_warning(parse([*line.split(), __file__], environ), environ)
    assert expected in found if expected else not found


@pytest.mark.parametrize(
    ("line", "environ", "expected"),
    [
        ("", TWO, "as rank 0: give --nnodes=2 --rdzv-endpoint=HOST. If that is intended, give --no-size-warning"),
        ("--master-addr=far", TWO, "only one would train: give --nnodes=2."),
        ("", TWO | {"SLURM_STEP_NUM_TASKS": "16"}, "--nnodes=2 .*--ntasks-per-node=1"),
        ("", {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "1"}, "mpirun has started 2 .*--nnodes=2"),
        ("", {"PMI_SIZE": "2", "MPI_LOCALNRANKS": "1"}, "mpirun has started 2 .*--nnodes=2"),
        ("", {"PMI_SIZE": "16", "MPI_LOCALNRANKS": "8"}, "--nnodes=N .*mpirun -ppn 1"),
        ("", {"PMI_SIZE": "1", "MPI_LOCALNRANKS": "1"}, ""),
        ("", TWO | {"SLURM_PTY_PORT": "1", "PMI_SIZE": "2"}, ""),
        ("--nnodes=1", TWO, ""),
        ("--standalone", TWO, ""),
        ("--no-size-warning", TWO, ""),
        ("--rdzv-endpoint=head --service=judge", TWO, ""),
        ("--rdzv-endpoint=head --needs=judge", TWO, ""),
        ("", TWO | {"PET_NNODES": "1"}, ""),
        ("", TWO | {"PET_STANDALONE": "1"}, ""),
        ("", TWO | {"PYTHON_RDZV_ASKED_NODES": "1 "}, ""),
        ("", TWO | {"SLURM_PTY_PORT": "1"}, ""),
        ("", {"SLURM_NNODES": "9", "SLURM_NTASKS": "9"}, ""),
    ],
)
def test_several_launchers_without_a_size_are_refused(line, environ, expected):
    words = [*line.split(), __file__]
    with pytest.raises(UsageError, match=expected) if expected else contextlib.nullcontext():
        check_size(parse(words, environ), read(words, environ), environ)


@pytest.mark.parametrize(
    ("files", "on_cpu", "on_gpu"),
    [
        (["model.py", "/torch/nn/parallel/distributed.py"], (40, 0), (0, 0)),
        (["/torch/autograd/graph.py", "train.py"], (3, 0), (0, 0)),
        (["/selectors.py", "/torch/utils/data/dataloader.py"], (40, 40), (40, 40)),
    ],
)
def test_a_wait_for_peers_is_not_a_workers_own_time(files, on_cpu, on_gpu):
    assert [split(activity_of(files), 40, 3, on_gpu=has_gpu) for has_gpu in (False, True)] == [on_cpu, on_gpu]
