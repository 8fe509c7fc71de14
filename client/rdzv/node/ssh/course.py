"""Decide which hosts start, which start again, and when and how the command ends. Pure."""

from __future__ import annotations

import enum
import shlex
import signal
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from rdzv.node.ssh.protocol import CommandJob, Fitness, HostFacts, LauncherEnd, Running
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, DRAINED, RUN_AGAIN, USAGE

Reply: TypeAlias = Literal["answers", "refuses", "is silent"]

LAST_SIGNAL = 3  # the first one stops the workers, the second kills them, and this one ends the wait for that
COMMAND_IS_GONE = "its command has ended"
_OF_SSH = 255  # its exit code for its own errors
_NO_PROGRAM = (126, 127)  # of a shell, and of the loader
_OF_SHUTDOWN = (128 + signal.SIGTERM, 128 + signal.SIGHUP)
_CANCELS = (signal.SIGINT, signal.SIGQUIT)


class Again(enum.Enum):
    """When a host gets another launcher."""

    SOON = enum.auto()
    WHEN_GIVEN_BACK = enum.auto()
    NEVER = enum.auto()


def again(ended: LauncherEnd) -> Again:
    """Return when a host gets another launcher, after one has ended while the job goes on.

    Rule "Hosts return": A host gets a new launcher after its last one was lost, or a signal has ended it. One that was
    drained, or has given up its host, is replaced only after `uncordon` or a reboot. A removed one never is.
    Why: A reboot must not shrink the job for good, and a restart must not undo an operator's decision.
    Checked in tests/node/unit/ssh/test_course.py.
    """
    if ended.code < 0 or ended.code in _OF_SHUTDOWN or ended.is_shutdown or ended.why:
        return Again.SOON
    return Again.WHEN_GIVEN_BACK if ended.code in (RUN_AGAIN, DRAINED) else Again.NEVER


def stays_out(host: HostFacts, job_age_s: float | None) -> bool:
    """Return whether a later command starts no launcher on this host of a live job. `job_age_s`: None if unknown."""
    ended = host.ended
    if ended is None or ended.is_outcome or ended.is_shutdown:
        return False
    is_of_this_job = job_age_s is None or host.ended_ago_s <= job_age_s
    return is_of_this_job and (ended.code in (DRAINED, DO_NOT_RUN_AGAIN) or ended.is_bad_host)


def why_to_leave(daemon: Reply, silent_s: float, patience_s: float) -> str:
    """Return why the launcher of a job without an endpoint must end. Empty: it goes on."""
    if daemon == "refuses":
        return COMMAND_IS_GONE
    if daemon == "is silent" and silent_s >= patience_s:
        return f"its command's machine was silent for {patience_s:g} s (join_timeout)"
    return ""


def failure(code: int | None, errors: str, python: str) -> Fitness:
    """Return why a link has ended, from the exit code and the stderr of ssh. The text has the host's own error."""
    lines = [line.strip().rstrip(".") for line in errors.splitlines() if line.strip()]
    last = lines[-1] if lines else "the connection has ended"
    of_ssh = lines if code == _OF_SSH else []  # behind a jump host, the cause is not in the last line
    if found := next((line for line in of_ssh if "Host key verification failed" in line), ""):
        why = "has changed" if "HAS CHANGED" in errors else "is unknown"
        return Fitness("unfit", f"the host key {why}: {found}; log in once with ssh, and check the key")
    if found := next((line for line in of_ssh if "Permission denied (" in line), ""):
        return Fitness("unfit", f"the login is refused: {found}; it must work with a key, and without a prompt")
    if code in _NO_PROGRAM:
        return Fitness("unfit", f"{python} does not start: {last}; all hosts need this Python at this path")
    if "No module named 'rdzv'" in last:
        return Fitness("unfit", f"rendezvousd is not installed for {python}: {last}")
    return Fitness("cut off", "; ".join(of_ssh[-2:]) if "UNKNOWN" in last and of_ssh else last)


def by_text(texts: Iterable[tuple[str, str]]) -> list[str]:
    """Return one line for each text, with all hosts that have it. `texts`: pairs of a host and a text."""
    names_of: dict[str, list[str]] = {}
    for name, text in texts:
        names_of.setdefault(text, []).append(name)
    return [f"{', '.join(names)}: {text}" for text, names in names_of.items()]


def problems(verdicts: Mapping[str, Fitness]) -> list[str]:
    """Return one line for each reason why hosts cannot start, with all of them."""
    return by_text((name, verdict.text) for name, verdict in verdicts.items() if verdict.kind != "ready")


def refusal_code(verdicts: Sequence[Fitness], min_nodes: int) -> int:
    """Return the exit code if too few hosts are ready. It is RUN_AGAIN if a working network would be enough."""
    return RUN_AGAIN if sum(it.kind != "unfit" for it in verdicts) >= min_nodes else USAGE


def how_to_close(job: CommandJob) -> str:
    return shlex.join(["rdzvctl", "close", f"--endpoint={job.place}", job.run_id])


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSighting:
    """What the daemon or the arbiter has of the job with this run id. Without a `tag`, it has none or did not reply."""

    uid: str = ""  # empty: no daemon has shown the job
    tag: str = ""  # differs between the jobs with one run id
    has_ended: bool = False
    has_succeeded: bool = False
    code: int | None = None  # of a job that has ended, if it is known
    has_begun: bool = False  # it has had a round
    age_s: float | None = None
    nodes: frozenset[str] = frozenset()  # the names of those that do not leave, among the kind that this command starts
    connected: frozenset[str] = frozenset()  # the names of all nodes that are not silent
    explain: str = ""  # for people
    runs_another: bool = False  # its nodes have another script or other arguments


class Begin(enum.Enum):
    """What a command does with the job that its endpoint and its run id name."""

    START = enum.auto()
    FOLLOW = enum.auto()
    SUCCEEDED = enum.auto()
    OTHER_RUNS = enum.auto()
    OTHER_SUCCEEDED = enum.auto()
    COLLECTED = enum.auto()  # it has succeeded, and a command has had that result
    UNKNOWN_SUCCEEDED = enum.auto()  # no host remembers which program has


def begin(job: CommandJob, hosts: Sequence[HostFacts], sight: JobSighting, script: str = "") -> Begin:
    """Return what the command does. `script`: the digest of its own copy; empty: it has none.

    Rule "One result": After a success, the same run id gives exit code 0 once, and only for the unchanged program.
    Why: A pipeline would go on with an old model. The hosts see no file of settings, and no data.
    Checked in tests/node/unit/ssh/test_course.py.
    """
    running = [host.running.job for host in hosts if host.running is not None]
    is_live = bool(sight.tag) and not sight.has_ended
    if running or (is_live and sight.nodes):
        is_other = any(other != job for other in running) or (is_live and sight.runs_another)
        return Begin.OTHER_RUNS if is_other else Begin.FOLLOW
    # The hosts remember a success for longer than a daemon does.
    ends = [(host, host.ended) for host in hosts if host.ended is not None and host.ended.is_outcome]
    succeeded = [(host, ended) for host, ended in ends if not ended.code]
    if not sight.has_succeeded and (is_live or not succeeded or succeeded != ends):
        return Begin.START
    if sight.runs_another or any(ended.job != job for _, ended in succeeded):
        return Begin.OTHER_SUCCEEDED
    if not succeeded or not all(ended.program for _, ended in succeeded):
        return Begin.UNKNOWN_SUCCEEDED
    if any(ended.program != host.program or script not in ("", host.script) for host, ended in succeeded):
        return Begin.OTHER_SUCCEEDED
    return Begin.COLLECTED if any(ended.was_collected for _, ended in succeeded) else Begin.SUCCEEDED


def is_owner(verdicts: Mapping[str, Fitness]) -> bool:
    """Return whether this command may start the job, or take its result. Commands that start together have each
    claimed some hosts, and the first host by name decides."""
    reached = (verdicts[name].host for name in sorted(verdicts) if verdicts[name].host.boot)
    return next((host.has_claim for host in reached), True)


def is_twin(other: Running, job: CommandJob, folder: str, *, is_named: bool) -> bool:
    """Return whether the workers of an earlier command would write what those of this one write."""
    is_apart = is_named and other.job.run_id != job.run_id
    return other.job.digest == job.digest and other.folder == folder and not is_apart


class CommandEnd(enum.Enum):
    """Why the command is over."""

    ALL_LEFT = enum.auto()
    DETACHED = enum.auto()  # the job goes on without it
    IMPATIENT = enum.auto()  # the user does not wait for the launchers
    SILENT = enum.auto()  # the launchers that still run cannot be reached
    REPLACED = enum.auto()  # another job has its run id now
    NONE_RETURNED = enum.auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandState:
    running: int = 0  # launchers that the command follows
    silent: int = 0  # those of them whose link is silent
    expected: int = 0  # hosts that get a launcher, or a link to theirs, as soon as they can be reached
    has_nodes: bool = False  # the daemon has nodes of the job, with or without a link
    finishing: int = 0  # launchers without a link that still use the daemon, for example to save
    idle_s: float = 0.0  # since a launcher was last known to run
    signals: int = 0
    is_over: bool = False  # no further launcher starts
    is_detached: bool = False
    is_replaced: bool = False


def end(now: CommandState, patience_s: float) -> CommandEnd | None:
    """Return why the command is over. None: it goes on."""
    if now.is_detached:
        return CommandEnd.DETACHED
    if now.signals >= LAST_SIGNAL:
        return CommandEnd.IMPATIENT
    is_needed = now.finishing and not now.signals
    if now.is_over and now.silent == now.running and not is_needed:
        return CommandEnd.SILENT if now.silent else CommandEnd.ALL_LEFT
    if now.is_replaced:
        return CommandEnd.REPLACED
    if now.running or now.has_nodes or is_needed:
        return None
    if not now.expected:
        return CommandEnd.ALL_LEFT
    return CommandEnd.NONE_RETURNED if now.idle_s > patience_s else None


def exit_code(of_job: int | None, of_launchers: Sequence[int], signalled: int) -> int:
    """Return the exit code of the command. `of_job`: None if the job has no outcome. `of_launchers`: the last code of
    each host, earliest first, and after a signal only those since. `signalled`: the signal that has stopped the
    command; 0: none."""
    if signalled in _CANCELS and of_job != 0:  # a loop must not run a cancelled job again
        return 128 + signalled
    if signalled and of_job not in (0, DRAINED):  # a worker may fail because its peer has got the signal first
        return DRAINED if DRAINED in of_launchers else 128 + signalled
    if of_job is not None:
        return of_job
    codes = [RUN_AGAIN if code < 0 else code for code in of_launchers] or [RUN_AGAIN]
    return next(filter(None, codes), 0)
