"""The registry of all kinds of alerts. The protocol, the metrics and `--on-event` spell a kind as it is named here.

`make docs` writes the table at the end of docs/reference/failure-rules.md from it.
"""

from __future__ import annotations

from msgspec import Struct


class AlertKind(Struct, frozen=True):
    """What an alert names, and how the daemon treats it."""

    names: str  # for the manual
    page: str = ""  # of the manual, with the details
    section: str = ""  # of that page
    of_round: bool = False  # it applies only while its round runs
    of_leader: bool = False  # only the leader that has raised it would notice its end, so the next one raises it anew
    notifies: bool = True  # it runs `--on-event` with the kind "alert"


KINDS: dict[str, AlertKind] = {}


def _add(kind: str, names: str, page: str = "", section: str = "", **flags: bool) -> str:
    KINDS[kind] = AlertKind(names, page, section, **flags)
    return kind


# No progress
NO_FIRST_STEP = _add("no-first-step", "where each rank waits before its first step", of_round=True, of_leader=True)
NO_EXIT = _add("no-exit", "where each rank waits after its last step", of_round=True, of_leader=True)
LONG_PAUSE = _add(
    "long-pause",
    "a rank that makes no progress, but may work",
    "reference/failure-rules.md",
    "limits-for-hangs",
    of_round=True,
)
STALL = _add(
    "stall", "the line of each rank in a stall", "reference/failure-rules.md", "stalls", of_round=True, of_leader=True
)
STALL_OVER = _add("stall-over", "the end of a stall", notifies=False)
WAIT = _add(
    "wait",
    "the line of each rank in a stall that a restart would not end",
    "reference/failure-rules.md",
    "stalls",
    of_round=True,
)
LOADER = _add("loader", "a DataLoader worker that hangs or has crashed")
SLOW_RANK = _add("slow-rank", "a straggler", of_round=True)

# Checkpoints
LOST_STEPS = _add("lost-steps", "a restart that has gone back", "reference/failure-rules.md", "lost-steps")
RESUME_FAILED = _add(
    "resume-failed", "a checkpoint that cannot be loaded", "frameworks/checkpoints.md", "when-a-resume-fails"
)
CANNOT_RESUME = _add(
    "cannot-resume", "a save that `--resume-args` cannot use", "frameworks/checkpoints.md", "resume-without-an-edit"
)
RANKS_DIFFER = _add(
    "ranks-differ",
    "ranks that resume from different steps, or save one step to different folders",
    "frameworks/checkpoints.md",
    "when-a-resume-fails",
)
SAVE_FAILED = _add("save-failed", "a save that has found no space")
CHECKPOINT = _add("checkpoint", "a checkpoint that only some nodes have, or a saved step that cannot be read")

# Memory
MEMORY_GROWTH = _add(
    "memory-growth", "the process that grows most, if a leak will use up the memory within an hour", of_round=True
)
GPU_MEMORY = _add("gpu-memory", "the other processes on a GPU that is out of memory")
SHARED_MEMORY = _add("shared-memory", "a full `/dev/shm`")

# Nodes
NETWORK = _add("network", "a fault of the workers' path", "troubleshooting/job-does-not-start.md", "the-workers-path")
NODES_DIFFER = _add("nodes-differ", "the versions, scripts or variables in which nodes differ")
JOB_SIZE = _add("job-size", "a job that has fewer nodes than were started, unless it has `--no-size-warning`")
SILENCE = _add(
    "silence",
    "a silent node, which `--on-event` gets as `lost-host`",
    "concepts/failure-detection.md",
    of_round=True,
    of_leader=True,
    notifies=False,
)
SILENCE_OVER = _add("silence-over", "the return of a silent node", notifies=False)
# The alert about a mere suspect does notify; see notices.py.
BAD_NODE = _add("bad-node", "a suspected, a bad or a cleared host", "clusters/bad-hosts.md", notifies=False)
SET_UP = _add("set-up", "a worker that has failed before it rejoined, with `--late-seats`", of_round=True)
SERVICE_ENDED = _add("service-ended", "a service that has exited with 0", "concepts/services.md", of_round=True)
SERVICE_STATE = _add(
    "service-state", "where a service listens, and its last lines, while the trainers stand still", of_round=True
)

# Numbers
GRADIENTS = _add("gradients", "a step whose gradients are not finite", of_leader=True)
WEIGHTS = _add("weights", "weights that are not finite")
REPLICA = _add("replica", "replicas whose weights differ")
SCALER = _add("scaler", "a `GradScaler` that skips every update")
HEALED = _add("healed", "a step that was finite in a later try, or a restart that is given back because no rank hung")

FAILED_GROWTH = _add(
    "failed-growth", "a script that fails at a larger size", "concepts/elastic-jobs.md", "other-scripts"
)
NO_STEP_AFTER_GROWTH = _add(
    "no-step-after-growth", "a larger round that succeeds without a step", "concepts/elastic-jobs.md", "other-scripts"
)

# --rescue
STEPS_ASIDE = _add("steps-aside", "why a restart does not resume", "rescue/overview.md", "when-it-steps-aside")
RESUME_DIFFERS = _add("resume-differs", "a repeated step that differs", "rescue/messages.md", "the-resume-differs")
NEW_FOLDER = _add("new-folder", "both output folders of a run", "rescue/rules.md", "a-set-up-that-differs")
LOST_ROWS = _add("lost-rows", "a log that a restart has emptied", "rescue/rules.md", "which-files-count")
AT_RISK = _add(
    "at-risk",
    "a failure that would cost more than estimated, or a rescue that is off",
    "rescue/costs.md",
    "what-a-failure-costs",
    of_round=True,
    of_leader=True,
)
