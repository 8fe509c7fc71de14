"""The kinds of trouble that `rdzvctl why` knows, and what to do about each."""

from __future__ import annotations

import enum
import re
import shlex

from rdzv.operator.safe_text import argument


class Heading(str, enum.Enum):
    """The headings of docs/troubleshooting/job-does-not-train.md."""

    TOO_FEW = "too-few-nodes"
    SIMILAR_IDS = "two-jobs-under-similar-ids"
    OPTIONS = "different-options"
    SAME_ID = "two-jobs-under-one-id"
    CORDONED = "a-cordoned-host"
    TOKEN = "a-refused-token"
    LOST = "a-lost-node"
    WORKER = "a-failing-worker"
    OUTAGE = "an-outage"
    SHORT = "short-rounds"
    HANG = "a-worker-that-hangs"
    UNREACHABLE = "nodes-that-cannot-reach-each-other"
    STORE = "a-lost-bootstrap-store"
    SITS_OUT = "a-node-that-sits-out"
    UNFIT = "an-unfit-node"
    STOPPING = "workers-that-do-not-stop"
    NOT_READY = "nodes-that-are-not-ready"
    LEASE = "workers-on-unreachable-nodes"
    LAST_CALL = "the-last-call"
    DAEMON = "a-restarted-daemon"
    BACKEND = "trouble-with-etcd"
    FOLDER = "trouble-with-the-folder"
    NO_DAEMON = "no-daemon-serves"
    SPARE = "a-spare-that-is-not-let-in"
    BUSY = "a-busy-worker"
    JOINS = "nodes-that-join"
    ASKED = "nodes-that-leave-or-are-removed"
    RUNNING = "a-round-that-runs"
    NOT_SERVED = "a-job-that-is-not-served"
    ENDED = "an-ended-job"

    def __str__(self) -> str:
        return self.value


CAUSES = {
    "worker-failed": Heading.WORKER,
    "worker-hung": Heading.HANG,
    "node-lost": Heading.LOST,
    "node-left": Heading.ASKED,
    "node-removed": Heading.ASKED,
    "growth": Heading.JOINS,
    "operator": Heading.ASKED,
    "network": Heading.UNREACHABLE,
    "store-lost": Heading.STORE,
    "join-timeout": Heading.TOO_FEW,
    "short-rounds": Heading.SHORT,
    "daemon-restarted": Heading.DAEMON,
    "restart-requested": Heading.ASKED,
    "hardware": Heading.UNFIT,
}


REMEDIES = {
    Heading.TOO_FEW: (
        "Start rdzvrun with --rdzv-id={job} on the missing node. If it runs there, its output names the daemon that it "
        "reaches and what it waits for."
    ),
    Heading.SIMILAR_IDS: (
        "If these are meant as one job, give all nodes the same --rdzv-id. If not, start rdzvrun with --rdzv-id={job} "
        "on the missing node."
    ),
    Heading.OPTIONS: "Start rdzvrun on {node} again with the options of the other nodes.",
    Heading.SAME_ID: "Give each job its own --rdzv-id, or close the old one: rdzvctl close {job}",
    Heading.CORDONED: "Start the node on another host. Or accept launchers on {host} again: rdzvctl uncordon {host}",
    Heading.TOKEN: (
        "If it belongs to this job, start it again with the token of the other nodes (RENDEZVOUSD_TOKEN_FILE or "
        "RENDEZVOUSD_TOKEN)."
    ),
    Heading.LOST: (
        "Look at {node}: is the host up, does rdzvrun run there, and does it get enough CPU time? A new node can take "
        "its place."
    ),
    Heading.WORKER: "Fix what the traceback shows. If it is always the same node, look at this host.",
    Heading.OUTAGE: (
        "Repair what the traceback shows, and the job goes on by itself. If the script has a bug: rdzvctl close {job}"
    ),
    Heading.HANG: (
        "Look at the place that the stack shows. The other stacks are in the log directories of the nodes. If "
        "the worker was only slow, use rdzv.phase() or a longer --hang-timeout."
    ),
    Heading.UNREACHABLE: (
        "Allow connections between all nodes, on all ports above 1024. If a node has several addresses, choose one "
        "that the others reach with --local-addr."
    ),
    Heading.SHORT: "The workers end soon after each start. Read the output of rdzvrun, and fix the script.",
    Heading.STORE: "Read the output of rdzvrun on {node}. If memory was short there, use less of it.",
    Heading.SITS_OUT: "Look at this host, and at rdzvctl events {job}. Its node returns by itself.",
    Heading.UNFIT: (
        "Repair {node}, or start another node. An unfit node returns by itself when it passes its checks. If the job "
        "does not use this GPU, set CUDA_VISIBLE_DEVICES for rdzvrun."
    ),
    Heading.JOINS: "Nothing: they join by themselves, and all workers start again then.",
    Heading.STOPPING: (
        "Wait: they are killed after --shutdown-timeout (30 s). A process in state D outlives that, and its node loses "
        "its seat then. No command ends this wait sooner, because old workers on {node} may still write."
    ),
    Heading.NOT_READY: "Read the output of rdzvrun there. A node that is not ready after 30 s loses its seat.",
    Heading.BACKEND: "Fix etcd. Workers train on, and the daemon continues by itself when etcd answers.",
    Heading.FOLDER: "Repair the folder. Workers train on, and the daemon continues by itself when it can write there.",
    Heading.ASKED: "To see who asked for this, and why: rdzvctl events {job}",
    Heading.DAEMON: "Wait: nodes connect again by themselves.",
    Heading.RUNNING: "If training makes no progress, a worker hangs. To start all workers again: rdzvctl restart {job}",
}


def remedy(topic: Heading, **names: str) -> str:
    """Return the remedy with these names. A name in a command or an option is quoted for the shell."""

    def filled(found: re.Match[str]) -> str:
        before, name = found[1] or "", names[found[2]]
        return before + (shlex.quote(name) if before == "=" else argument(name) if before else name)

    return re.sub(r"(rdzvctl \w+ |=)?\{(\w+)\}", filled, REMEDIES.get(topic, ""))
