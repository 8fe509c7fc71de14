"""Each line of a launcher fits a terminal of 80 columns, and is broken only between two facts."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from rdzv.node import messages
from rdzv.node.agent import messages as agent_messages
from rdzv.node.agent.facts import DrainRequested, LeaveRequested, WorkerEnded
from rdzv.node.agent.model import Cause, Ended, Failure, Removed, Waiting
from rdzv.node.processes.facts import PreloadRefused, SlowImport
from rendezvousd.common.explanations import About
from rendezvousd.common.model import Outcome, WaitReason
from rendezvousd.common.verdicts import Resume, RoundVerdict
from rendezvousd.core.rescue.resumes import SUSPECTED
from rendezvousd.core.status.explain import explain_spare
from tests.support.examples import SEAT, fits
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke

CAUSE = Cause(kind="WORKER_FAILED", text="rank 63 on node-8 was killed: out of memory")
FAILURE = Failure(rank=63, local_rank=7, exit_code=1, signal=0, text="KeyError: 'loss'", ended_at=0.0)
ENDED = WorkerEnded(round_uid="r", local_rank=7, exit_code=1, signal=0, at=0.0, text=FAILURE.text)
STOP = LeaveRequested(signal=15, reason="got SIGTERM")
HEAD = "10.20.30.40:29400"
AWAY = f"{HEAD}: Connection refused"


WARNINGS = "warning: "
LINES: dict[str, list[str]] = {
    "waiting": [agent_messages.waiting(Waiting(reason=WaitReason.GATHERING), "31 of 32 nodes joined, 595 s left")],
    "how_to_end_job": ["this node waits as a spare" + agent_messages.how_to_end_job("myjob", HEAD, "node-a")],
    "stopping": [agent_messages.stopping(30)],
    "killed_after_grace": [WARNINGS + agent_messages.killed_after_grace("rank 1234", 300)],
    "formed": [agent_messages.formed(SEAT), agent_messages.formed(SEAT, "node-abd gets ready while the others train")],
    "gets_ready": [agent_messages.gets_ready(12)],
    "set_up_ended": [agent_messages.set_up_ended(ENDED)],
    "set_up_hangs": [messages.set_up_hangs(7, 600)],
    "no_late_seats": [WARNINGS + agent_messages.no_late_seats("makes a process group at train.py:12")],
    "broke": [agent_messages.broke(SEAT, CAUSE)],
    "no_cpu": [messages.no_cpu(agent_messages.broke(SEAT, CAUSE), 29.4)],
    "unknown_round": [agent_messages.unknown_round(SEAT)],
    "left_behind": [messages.left_behind(("python (pid 123456)", "ray (pid 1234567)"), 28)],
    "preload": [
        WARNINGS + messages.preload(PreloadRefused(text="import accelerate: No module named 'accelerate'")),
        WARNINGS + messages.preload(SlowImport(name="torch", after_s=10, left_s=None)),
        WARNINGS + messages.preload(SlowImport(name="accelerate", after_s=10, left_s=110)),
    ],
    "fell_back": [WARNINGS + agent_messages.fell_back(FAILURE)],
    "learns_again": [agent_messages.learns_again()],
    "barrier_given_up": [agent_messages.barrier_given_up(300)],
    "warming_up": [agent_messages.warming_up(57)],
    "no_zygote": [WARNINGS + messages.no_zygote("train.py sets TORCH_SHOW_CPP_STACKTRACES")],
    "draining": [agent_messages.draining(DrainRequested(reason="got SIGTERM", grace_s=300))],
    "stop_wanted": [agent_messages.stop_wanted("node node-abc is drained: new disk (user root)")],
    "got": [agent_messages.got(15), agent_messages.STILL_DRAINING],
    "still_in_round": [agent_messages.still_in_round(10)],
    "replaces": [agent_messages.replaces([0, 2], 10)],
    "waits_for_state": [agent_messages.waits_for_state("rank 1234 is in the phase 'evaluation'")],
    "unsaved": [agent_messages.unsaved(agent_messages.left(STOP), 63)],
    "unasked": [messages.unasked(1234)],
    "leaving": [agent_messages.leaving(STOP, 30)],
    "left": [agent_messages.left(STOP)],
    "no_daemon": [agent_messages.no_daemon(AWAY, 600, hint) for hint in ("", messages.host_leaves(HEAD))],
    "run_id": [agent_messages.run_id("train", " (the scheduler's job id; no --rdzv-id given)")],
    "no_health_check": [messages.no_health_check(8080, "Address already in use")],
    "no_train_job_status": [
        messages.no_train_job_status(error) for error in (OSError("403 Forbidden"), TimeoutError())
    ],
    "unprotected_host": [messages.unprotected_host("docs/clusters/tokens-and-tls.md")],
    "hosting": [messages.hosting(HEAD, is_ours=is_ours) for is_ours in (True, False)],
    "hosted_by": [agent_messages.hosted_by("node-abd")],
    "default_endpoint": [messages.default_endpoint("127.0.0.1:29500")],
    "nested": [WARNINGS + messages.nested("train")],
    "no_master_port": [WARNINGS + messages.no_master_port(29500, "Address already in use")],
    "only_local": [WARNINGS + messages.only_local("localhost:29400")],
    "host_leaves": [messages.host_leaves(HEAD)],
    "away_while_held": [WARNINGS + agent_messages.away_while_held(AWAY)],
    "away_while_training": [WARNINGS + agent_messages.away_while_training(AWAY, limit) for limit in (None, 600)],
    "cannot_store": [WARNINGS + agent_messages.cannot_store("etcd is out of space")],
    "away_with_lease": [WARNINGS + agent_messages.away_with_lease(AWAY, 15)],
    "lease_ends": [WARNINGS + agent_messages.lease_ends(SEAT, 15, AWAY)],
    "lease_ended": [WARNINGS + messages.lease_ended()],
    "daemon_given_up": [
        agent_messages.left(LeaveRequested(signal=0, reason=agent_messages.daemon_given_up(HEAD, 600, AWAY)))
    ],
    "spare_given_up": [
        agent_messages.left(
            LeaveRequested(signal=0, reason=agent_messages.spare_given_up(600, "round 12 runs: 8 nodes, 64 ranks"))
        )
    ],
    "away_after_success": [WARNINGS + agent_messages.away_after_success(AWAY)],
    "succeeded_without_daemon": [
        agent_messages.succeeded_without_daemon(60, it) for it in ("", "etcd is out of space")
    ],
    "succeeded_alone": [agent_messages.succeeded_alone(60, "")],
    "outcome_unknown": [agent_messages.outcome_unknown(600, "")],
    "waits_for_record": [agent_messages.waits_for_record(AWAY, 665)],
    "success_not_recorded": [agent_messages.success_not_recorded(600, "")],
    "paused": [WARNINGS + agent_messages.paused(SEAT, 45)],
    "goes_on_after_pause": [agent_messages.goes_on_after_pause(120)],
    "paused_for_good": [
        agent_messages.left(LeaveRequested(signal=0, reason=agent_messages.paused_for_good(600, HEAD)))
    ],
    "killed_unsaved": [WARNINGS + agent_messages.killed_unsaved(is_replaced=False)],
    "script_changed": [WARNINGS + agent_messages.script_changed("train.py")],
    "no_more_forks": [WARNINGS + agent_messages.no_more_forks()],
    "lacks_output": [WARNINGS + messages.lacks_output("No space left on device")],
    "succeeded_without_output": [messages.succeeded_without_output("No space left on device")],
    "waits_for_reader": [WARNINGS + messages.waits_for_reader(300)],
    "lives_on": [messages.lives_on(("sh (pid 123456)",))],
    "host_is_gone": [agent_messages.host_is_gone("node-a")],
    "nothing_stored": [agent_messages.nothing_stored(600, "etcd is out of space", None).text],
    "store_failed": [WARNINGS + agent_messages.store_failed("its process died")],
    "store_unusable": [agent_messages.store_unusable("its process died")],
    "store_given_up": [agent_messages.store_given_up("its process died", 30)],
    "own_store_lost": [WARNINGS + agent_messages.own_store_lost(SEAT)],
    "given_address": [WARNINGS + messages.given_address("10.20.30.40 is not an address of this host")],
    "wrong_master_port": [WARNINGS + messages.wrong_master_port(SEAT, 7, "10.20.30.40", "29500")],
    "slow_directory": [WARNINGS + messages.slow_directory("/scratch/user/logs", "error files")],
    "no_error_files": [WARNINGS + messages.no_error_files("/tmp does not respond")],
    "timer_expired": [WARNINGS + messages.timer_expired(4711, "load_batch", "SIGKILL")],
    "no_timers": [WARNINGS + messages.no_timers("No space left on device")],
    "no_outcome_file": [WARNINGS + messages.no_outcome_file("slurm-4711.outcome", "disk full")],
    "no_pages": [WARNINGS + messages.no_pages("disk full")],
    "interface": [WARNINGS + messages.interface(dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), "eth0"))],
    "pausing": [agent_messages.pausing(16, 10)],
    "refused": [agent_messages.refused("--nnodes: 2:4 here, 4:4 in the job")],
    "removed": [agent_messages.removed(Removed(by="admin", reason="its GPU is broken", exit_code=1))],
    "ended": [agent_messages.ended(Ended(outcome=Outcome.FAILED, exit_code=137, cause=CAUSE))],
    "failed_without_daemon": [WARNINGS + agent_messages.failed_without_daemon(SEAT, FAILURE)],
    "no_daemon_found": [agent_messages.no_daemon_found(HEAD, 600, AWAY, None).text],
    "unreachable_store": [WARNINGS + messages.unreachable_store("10.20.30.40:40123", "Connection refused")],
    "nothing_to_watch": [
        WARNINGS + messages.nothing_to_watch(600, reads_output=reads_output) for reads_output in (False, True)
    ],
    "busy": [WARNINGS + messages.busy(63, 600, 1800)],
    "not_rescued": [
        WARNINGS + agent_messages.not_rescued(it)
        for it in (agent_messages.NO_ANSWER, agent_messages.STALLED, agent_messages.NO_WRITER)
    ],
    "drop_not_recorded": [WARNINGS + messages.drop_not_recorded("Read-only file system")],
    "old_daemon": [messages.old_daemon("head.example.org:29400")],
    "replaced": [messages.replaced("0.14.0")],
    "passed_over": [agent_messages.passed_over(is_confirmed=False)],
    "how_to_continue": [messages.how_to_continue("/r/1", is_job_over=True)],
    "shards_written": [messages.shards_written(1200, 48 * 10**9, 12.0, "/it.shards")],
    "slots_in_the_way": [messages.slots_in_the_way(144 * 10**9)],
    "killed_beside_slots": [WARNINGS + messages.killed_beside_slots(10**9, has_trained=it) for it in (False, True)],
    "shards_not_written": [WARNINGS + messages.shards_not_written(agent_messages.STALLED)],
    "about_rescue": [agent_messages.about_rescue(RoundVerdict(resume=resume, why=SUSPECTED)) for resume in Resume],
    "finished_before": [messages.finished_before("/run/.rdzv-1.finished")],
    "changed": [WARNINGS + messages.changed("the installation of rendezvousd", 12)],
    "torn_save": [WARNINGS + messages.torn_save("out/last.pt")],
    "only_warns_of_hang": [WARNINGS + messages.only_warns_of_hang(63, 120)],
    "long_pause": [
        WARNINGS + agent_messages.long_pause(63, 120, *case) for case in (("it runs Python code", 1800), ("", 0))
    ],
    "traced": [WARNINGS + messages.traced(63)],
    "bug": [WARNINGS + messages.bug(AttributeError("no attribute 'spawned'"))],
    "ignored": [WARNINGS + messages.ignored(RuntimeError("Event loop is closed"))],
    "problem": [],  # a part of other lines
}


def test_each_message_has_an_example() -> None:
    functions = {
        name
        for module in (messages, agent_messages)
        for name, value in vars(module).items()
        if name[0] != "_" and getattr(value, "__module__", "") == module.__name__
    }
    assert functions == set(LINES)


@pytest.mark.parametrize("text", [*itertools.chain(*LINES.values()), WARNINGS + messages.FOREIGN_PROC])
def test_a_message_fits_80_columns_without_a_break_inside_a_fact(text: str) -> None:
    fits(text)


def test_neither_a_wait_nor_its_cause_is_printed_twice() -> None:
    status = Waiting(reason=WaitReason.GATHERING)
    explained = "waiting for workers to stop on b; round 1 broke because rank 0 on b exited with code 1"
    assert agent_messages.waiting(status, explained, About.ROUTINE) == explained
    assert agent_messages.waiting(status, "1 of 2 nodes joined, 9 s left").startswith("waiting: 1 of 2")
    assert agent_messages.waiting(status, "") == "waiting (gathering)"


def test_a_line_from_the_daemon_fits_too() -> None:
    sim = JobSim("3")
    sim.join("node-abc", slots=8, submission="123456", exclusive=False, entry="train.py", host="10.20.30.41")
    texts = [f"waiting: {sim.explanation}"]
    sim.start(
        "node-abd", "node-abe", slots=8, submission="123457", exclusive=False, entry="eval.py", host="10.20.30.42"
    )
    for node in sim.nodes:
        assert node.offer is not None
        node.offer = replace(node.offer, address="10.20.30.40")
        sim.report(node)
    texts += [f"warning: {line}" for line in sim.round.notice.splitlines()]
    sim.join("node-abf", exclusive=False)
    sim.wait(600)
    texts.append(f"waiting: {explain_spare(sim.job, sim.now)}")
    b = sim.nodes[1]
    sim.send(b)
    b.cannot_reach_master()
    sim.report(b)
    assert sim.round.cause is not None
    texts.append(f"round 12 is over: {sim.round.cause.text}")
    assert len(texts) == 6
    for text in texts:
        test_a_message_fits_80_columns_without_a_break_inside_a_fact(text)
