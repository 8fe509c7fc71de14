"""Stories that the daemon's pure core carries alone."""

from __future__ import annotations

from rendezvousd.common.model import OnDaemonLoss
from tests.daemon.transcripts.core_story import CoreStory
from tests.daemon.transcripts.transcript import Transcript
from tests.support import vitals
from tests.support.job_sim import failure


def a_round_forms() -> Transcript:
    transcript = Transcript(
        "A round forms",
        "A job wants two to four nodes (--nnodes=2:4). The daemon waits until two are ready, and then a few seconds "
        "for more (--last-call-timeout). It seals the round: each node gets its ranks, and all get the same list.",
    )
    sim = CoreStory(transcript, "2:4")
    sim.happens("Node a starts, with two workers.")
    sim.join("a", slots=2)
    sim.wait(1)
    sim.happens("Node b starts, with two workers.")
    sim.join("b", slots=2)
    sim.wait(3)
    return transcript


def a_worker_fails() -> Transcript:
    transcript = Transcript(
        "A worker fails",
        "The round breaks at the first failure. All nodes stop their workers, and the next round starts as soon as "
        "no worker of the old one is alive. This uses one of the job's restarts (--max-restarts=1). The second "
        "failure ends the job.",
    )
    sim = CoreStory(transcript, "2", max_restarts=1)
    a, b = sim.runs("a", "b")
    sim.happens("The worker with rank 1 fails on node b.")
    b.fail(sim.now, failure(1, exit_code=3))
    sim.report(b)
    sim.exchange()
    sim.wait(20)
    sim.happens("The worker with rank 0 fails on node a.")
    a.fail(sim.now, failure(0, exit_code=1))
    sim.report(a)
    sim.exchange()
    return transcript


def a_node_is_lost() -> Transcript:
    transcript = Transcript(
        "A node is lost",
        "The host of a node dies. The daemon waits about a second for the node to reconnect. Then the other members "
        "stop their workers and form the next round without it. A lost node uses no restart.",
    )
    sim = CoreStory(transcript, "2:3")
    *_, c = sim.runs("a", "b", "c")
    sim.happens("The host of node c loses power.")
    sim.kill(c)
    sim.exchange()
    return transcript


def a_job_grows() -> Transcript:
    transcript = Transcript(
        "A job grows",
        "Nodes that arrive while a round runs wait until no other node has arrived for some seconds (--growth-delay). "
        "Then the round is stopped once, and all of them join the next one. The members keep their order.",
    )
    sim = CoreStory(transcript, "1:4")
    sim.happens("Node a starts. The job needs one node, and may have four.")
    sim.join("a")
    sim.wait(20)
    sim.happens("Node b starts.")
    sim.join("b")
    sim.wait(2)
    sim.happens("Node c starts.")
    sim.join("c")
    sim.wait(5)
    return transcript


def a_spare_takes_over() -> Transcript:
    transcript = Transcript(
        "A spare takes over",
        "A job of two nodes (--nnodes=2) has three. The third one waits as a spare, and gets the seat of the first "
        "member that is lost.",
    )
    sim = CoreStory(transcript, "2")
    _, b = sim.runs("a", "b")
    sim.happens("Node c starts.")
    sim.join("c")
    sim.happens("The host of node b loses power.")
    sim.kill(b)
    sim.exchange()
    return transcript


def workers_end_with_their_lease() -> Transcript:
    transcript = Transcript(
        "Workers end with their lease",
        "With --on-daemon-loss=stop, a node that cannot reach the daemon stops its workers when its lease expires. The "
        "daemon forms no other round until this must have happened, so two rounds never write at the same time.",
    )
    sim = CoreStory(transcript, "1:2", on_daemon_loss=OnDaemonLoss.STOP)
    _, b = sim.runs("a", "b")
    sim.happens("The network of node b fails. Its workers still run.")
    b.cut_off = True
    sim.wait(5)
    sim.happens("The daemon has received nothing from node b for one lease.")
    sim.lose(b, silent_s=5, why="silent for 5 s")
    sim.exchange()
    sim.happens("Node b stops its workers. The daemon does not know this, and waits until it must be true.")
    b.lease_expires()
    sim.wait(3)
    sim.happens("The network of node b works again.")
    b.cut_off = False
    sim.report(b)
    sim.exchange()
    sim.wait(5)
    return transcript


def a_node_leaves() -> Transcript:
    transcript = Transcript(
        "A node leaves",
        "The scheduler stops one node (SIGTERM). The node reports that it leaves, so no other node waits for a lease. "
        "The launcher exits when its workers are gone and the daemon has noted it.",
    )
    sim = CoreStory(transcript, "1:2")
    _, b = sim.runs("a", "b")
    sim.happens("Node b receives SIGTERM.")
    b.leave("SIGTERM")
    sim.report(b)
    sim.exchange()
    return transcript


def the_end_in_two_steps() -> Transcript:
    transcript = Transcript(
        "The end in two steps",
        "The job succeeds when the workers of all members have succeeded. First every node receives the outcome. Only "
        "then do the launchers exit, so all of them print the same outcome and exit with the same code.",
    )
    sim = CoreStory(transcript, "2")
    a, b = sim.runs("a", "b")
    sim.happens("The worker of node a exits with 0.")
    a.finish()
    sim.exchange()
    sim.wait(3)
    sim.happens("The worker of node b exits with 0.")
    b.finish()
    sim.exchange()
    return transcript


def bad_numbers_are_healed() -> Transcript:
    transcript = Transcript(
        "A NaN is healed",
        "With --rescue, workers refuse an update whose gradients are not finite. The next round makes the step again, "
        "and uses no restart. The messages of the rescue are left out.",
    )
    sim = CoreStory(transcript, "2")
    sim.runs("a", "b")
    sim.happens("In step 700, rank 1 computes a NaN, and the all-reduce gives it to rank 0.")
    vitals.refuse(sim, 700, {1})
    sim.wait(5)
    sim.happens("Both workers report the checksum of their weights in step 703.")
    vitals.sums(sim, 703, 1, 1)
    return transcript


def a_slow_node_is_swapped() -> Transcript:
    transcript = Transcript(
        "A slow node is swapped",
        "With --rescue, workers time a fixed probe, and their nodes report it every 15 s. A node that is slow twice in "
        "a row is named. After the third time a spare takes its seat. The messages of the rescue are left out.",
    )
    sim = CoreStory(transcript, "2")
    sim.runs("a", "b")
    sim.happens("Node c joins as a spare. The GPU of node b overheats, and runs at half its speed.")
    sim.join("c")
    for _ in range(3):
        vitals.window(sim, on_gpu=True, probe_ns=200)
    vitals.let_go(sim)
    return transcript
