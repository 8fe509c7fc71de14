"""All transcripts, in reading order, by the name of their file."""

from __future__ import annotations

from collections.abc import Callable

from tests.daemon.transcripts import core_stories, engine_stories
from tests.daemon.transcripts.transcript import Transcript
from tests.support.paths import ROOT

FOLDER = ROOT / "docs/internals/transcripts"

STORIES: dict[str, Callable[[], Transcript]] = {
    "round-forms.txt": core_stories.a_round_forms,
    "worker-fails.txt": core_stories.a_worker_fails,
    "node-lost.txt": core_stories.a_node_is_lost,
    "growth.txt": core_stories.a_job_grows,
    "spare.txt": core_stories.a_spare_takes_over,
    "node-leaves.txt": core_stories.a_node_leaves,
    "end.txt": core_stories.the_end_in_two_steps,
    "recovery.txt": engine_stories.a_daemon_without_memory_recovers,
    "failover.txt": engine_stories.another_daemon_takes_over,
    "split-brain.txt": engine_stories.a_split_brain_is_refused,
    "worker-lease.txt": core_stories.workers_end_with_their_lease,
    "job-store.txt": engine_stories.the_job_store_is_lost,
    "bad-numbers.txt": core_stories.bad_numbers_are_healed,
    "slow-node.txt": core_stories.a_slow_node_is_swapped,
}
