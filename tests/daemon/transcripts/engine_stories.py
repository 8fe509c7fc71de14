"""Stories in which a daemon dies or cannot be reached."""

from __future__ import annotations

from tests.daemon.transcripts.engine_story import EngineStory
from tests.daemon.transcripts.transcript import Transcript
from tests.support.simloop import simulate


def a_daemon_without_memory_recovers() -> Transcript:
    transcript = Transcript(
        "A daemon without memory recovers the job",
        "The daemon keeps its jobs in memory (--backend memory) and is started again. The workers run on. The new "
        "daemon learns the round from the reports of its nodes, and adopts it when all members have returned.",
    )

    async def story() -> None:
        sim = EngineStory(transcript, "2", "ab")
        daemon = sim.start("d1")
        await sim.runs("Nodes a and b run round 1 with the daemon d1.")
        sim.happens("The daemon is killed.")
        await daemon.die()
        await sim.wait(5)
        sim.happens("It starts again. Its memory is empty. Node a reconnects before node b.")
        sim.cut_off.add(("b", "d1"))
        sim.start("d1")
        await sim.wait(1)
        sim.cut_off.clear()
        await sim.wait(20)

    simulate(story())
    return transcript


def another_daemon_takes_over() -> Transcript:
    transcript = Transcript(
        "Another daemon takes over",
        "Two daemons share an etcd cluster (--backend etcd). The leader d1 dies. The daemon d2 reads the job from "
        "etcd and leads. It believes that all nodes are alive until they could have found it, so the round runs on.",
    )

    async def story() -> None:
        sim = EngineStory(transcript, "2", "ab", etcd=True)
        leader = sim.start("d1")
        await sim.runs("Nodes a and b run round 1. The daemon d1 leads.")
        sim.happens("The host of the daemon d1 loses power.")
        await leader.die()
        await sim.wait(5)
        sim.happens("The leader key of d1 expires in etcd. The daemon d2 leads.")
        sim.cut_off |= {("a", "d2"), ("b", "d2")}
        sim.start("d2", after=leader)
        await sim.wait(1)
        sim.happens("Nodes a and b find it.")
        sim.cut_off.clear()
        await sim.wait(20)

    simulate(story())
    return transcript


def a_split_brain_is_refused() -> Transcript:
    transcript = Transcript(
        "A split brain is refused",
        "Two daemons are behind one --rdzv-endpoint, but do not share an etcd cluster. Each would form its own round "
        "of the job. A node refuses a daemon that was up while its own daemon still replied and does not know it.",
    )

    async def story() -> None:
        sim = EngineStory(transcript, "2", "ab")
        sim.start("d1")
        sim.start("d2")
        await sim.runs("Nodes a and b run round 1 with the daemon d1. The daemon d2 is up, too.")
        sim.happens("Node b cannot reach d1 for half a second, and tries d2.")
        sim.cut_off.add(("b", "d1"))
        await sim.wait(0.5)
        sim.happens("Node b reaches d1 again.")
        sim.cut_off.clear()
        await sim.wait(20)

    simulate(story())
    return transcript


def the_job_store_is_lost() -> Transcript:
    transcript = Transcript(
        "The job store is lost",
        "Workers keep data in the daemon's store (rdzv.Store). With --backend memory, this data is lost with the "
        "daemon. The workers run on, but their next call to the store fails: a counter must not start again at 0.",
    )

    async def story() -> None:
        sim = EngineStory(transcript, "1", "a")
        daemon = sim.start("d1")
        await sim.runs("Node a runs round 1 with the daemon d1.")
        sim.happens("A worker adds 1 to a counter in the job store.")
        generation = sim.store_call("a", daemon)
        sim.happens("The daemon is killed and started again. Its memory is empty.")
        await daemon.die()
        daemon = sim.start("d1")
        await sim.wait(1)
        sim.happens("The worker adds 1 to the counter again. The call names the generation of the store.")
        sim.store_call("a", daemon, generation)
        sim.happens("A worker that was started since then uses the new, empty store.")
        sim.store_call("a", daemon)
        await sim.wait(20)

    simulate(story())
    return transcript
