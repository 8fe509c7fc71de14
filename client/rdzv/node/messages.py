"""The console lines that a launcher prints without an order of its agent. agent/messages.py has those of the agent."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from rdzv.node.agent.messages import STALLED
from rdzv.node.agent.model import Assignment
from rdzv.node.processes.facts import PreloadRefused, SlowImport
from rendezvousd.common.releases import OLDEST, VERSION
from rendezvousd.common.text import one_line, size_text


def set_up_hangs(local_rank: int, idle_s: float) -> str:
    return f"local rank {local_rank} has made no progress for {idle_s:.0f} s"


def no_cpu(lost: str, waited_s: float) -> str:
    return f"{lost}\n  this launcher waited {waited_s:.0f} s for a CPU (busy host, or low CPU limit)"


def left_behind(names: tuple[str, ...], kill_s: float) -> str:
    return f"waiting for processes that the workers started, SIGKILL in {kill_s:.0f} s: {', '.join(names)}"


def preload(fact: PreloadRefused | SlowImport) -> str:
    if isinstance(fact, PreloadRefused):
        return f"not preloaded: {fact.text}"
    text = f"the workers wait for import {fact.name}, {fact.after_s:.0f} s so far"
    return text if fact.left_s is None else f"{text}; they start without it in {fact.left_s:.0f} s"


def no_zygote(text: str) -> str:
    return "\n  ".join(["workers start more slowly, as with --start-method=exec:", *text.splitlines()])


OF_TORCHRUN = "torchrun cannot let its workers save their state"


def unasked(rank: int, *, has_rescue: bool = False) -> str:
    if has_rescue:
        return f"rank {rank} has finished no step that --rescue can save"
    return f"rank {rank} has not called rdzv.should_stop()"


def hosting(endpoint: str, *, is_ours: bool) -> str:
    why = ", which is this host" if is_ours else ""
    return f"no daemon answers at {endpoint}{why}:\n  hosting the rendezvous here (--host-daemon=never forbids it)"


def unprotected_host(page: str) -> str:
    return (
        "any process that reaches this port can join the job:\n"
        f"  set RENDEZVOUSD_TOKEN in the launch script; see {page}"
    )


def default_endpoint(endpoint: str) -> str:
    return f"the nodes meet at {endpoint}; for several hosts, give each node --rdzv-endpoint=FIRST_HOST"


def nested(run_id: str) -> str:
    return f"nested in a worker of job {run_id}; this is a separate job, without that job's endpoint and token"


def no_master_port(port: int, error: str) -> str:
    return f"cannot use --master-port={port}: {error}; the workers meet on a free port"


def only_local(endpoint: str) -> str:
    return f"only this machine can reach {endpoint}; for other hosts, give this node --local-addr=ITS_ADDRESS"


def host_leaves(endpoint: str) -> str:
    return f"the rendezvous leaves with this node; the others look for it at {endpoint}"


def lease_ended() -> str:
    return "the lease has ended: all processes of this node were killed (--on-daemon-loss=stop)"


def lives_on(names: tuple[str, ...]) -> str:
    return f"processes that the workers have started go on in the background: {', '.join(names)}"


def lacks_output(why: str, stream: str = "stdout") -> str:
    return f"{stream} lacks output of the workers: {why}"


def succeeded_without_output(why: str) -> str:
    return f"the workers have succeeded; stdout lacks some of their output: {why}"


def waits_for_reader(wait_s: float) -> str:
    return f"the workers have waited {wait_s:.0f} s for the reader of their output"


FOREIGN_PROC = (
    "/proc shows another PID namespace; rdzvrun cannot find processes that workers leave behind; "
    "mount a new /proc (unshare --mount-proc), or add --isolate=pid"
)


def unreachable_store(where: str, error: str) -> str:
    """The cause of the round's end, which the daemon sends, has a remedy."""
    return f"cannot reach the bootstrap store at {where}; {error}"


def given_address(problem: str) -> str:
    return f"--local-addr: {problem}; other nodes get the address from which this host reaches the daemon"


def no_health_check(port: int, why: str) -> str:
    return f"TORCHELASTIC_HEALTH_CHECK_PORT={port}: no health check is served: {why}"


def no_train_job_status(error: Exception) -> str:
    return f"Kubeflow Trainer does not get the progress of this job: {problem(error) or 'no answer in time'}"


def wrong_master_port(seat: Assignment, local_rank: int, host: str, port: str) -> str:
    return (
        f"rank {seat.first_rank + local_rank} waited for a store at {host} port {port}; "
        f"the round's store is at port {seat.master_port}; use init_method='env://', and do not change MASTER_PORT; "
        f"or give --master-port={port}"
    )


def slow_directory(path: str, files: str) -> str:
    return f"waiting for {path} to respond: the workers' {files} are created there"


def no_error_files(error: str) -> str:
    return f"cannot create error files for the workers: {error}"


def timer_expired(pid: int, scope: str, signal: str) -> str:
    return f"a timer of worker process {pid} has expired ({scope}): {signal}"


def no_timers(error: str) -> str:
    return f"timers of workers do not work: {error}"


def no_outcome_file(path: str, error: str) -> str:
    return f"cannot write the outcome to {path}: {error}"


def no_pages(error: str) -> str:
    return f"rdzv.progress() has no effect: cannot share memory with the workers: {error}"


def nothing_to_watch(timeout_s: float, *, reads_output: bool) -> str:
    """`reads_output`: --progress=output is given."""
    if reads_output:
        return f"--hang-timeout has no effect yet; no line has matched --progress for {timeout_s:g} s"
    return (
        f"--hang-timeout has no effect yet; no step was seen for {timeout_s:g} s; "
        "without an optimizer of torch, give --progress=output:REGEX"
    )


def busy(rank: int, idle_s: float, limit_s: float) -> str:
    return (
        f"rank {rank} has made no progress for {idle_s:.0f} s; it reads or writes files, and has {limit_s:.0f} s; "
        "use rdzv.phase() for long checkpoints"
    )


def traced(rank: int) -> str:
    return f"rank {rank} is in a debugger; this does not count as a hang"


def problem(error: Exception) -> str:
    """Return the text of an exception, without its errno."""
    if not isinstance(error, OSError) or error.strerror is None:
        return str(error)
    return error.strerror if error.filename is None else f"{error.strerror}: {error.filename}"


def bug(error: BaseException | None) -> str:
    return f"this launcher has a bug and cannot continue: {error!r}"


def ignored(error: BaseException) -> str:
    return f"ignored an error of a library: {error!r}"


def interface(variables: Mapping[str, str]) -> str:
    names, values = " and ".join(variables), ", ".join(sorted(set(variables.values())))
    return f"workers get {names}={values}; the name of this host resolves to a loopback address"


NO_CRASH_STACK = "with --no-python, set PYTHONFAULTHANDLER=1 to see the Python stack of a crash"

SLOW_CHAIN = "waiting for the file system, to see whether this training has finished"


def finished_before(mark: str) -> str:
    return (
        "this training has already succeeded, so the script does not run; changed settings were not read; "
        f"to train again, leave out --rescue-from=latest; or remove {mark}"
    )


def changed(what: str, since_round: int) -> str:
    return f"{what} has changed since round {since_round}; the new workers run the new code"


def old_daemon(endpoint: str) -> str:
    return f"the daemon at {endpoint} has a release before {OLDEST}: upgrade the daemon first"


def replaced(release: str) -> str:
    return (
        "the installation of rendezvousd was replaced; "
        f"this launcher has release {VERSION}; its workers would have {release}; start the launcher again"
    )


def shards_written(step: int, size: int, took_s: float, path: str, *, is_whole: bool = True) -> str:
    """`is_whole`: that place now has the shards of all ranks."""
    verb = "rescued" if is_whole else "written its part of"
    return f"this node has {verb} step {step}: {size_text(size)} in {took_s:.1f} s, to {one_line(path)}"


def how_to_continue(place: str, *, is_job_over: bool, is_local: bool = False) -> str:
    """`is_local`: each host has only its own shards at this path."""
    when = "to go on from there" if is_job_over else "if the whole job ends"
    where = " on the same hosts" if is_local else ""
    return f"{when}, run the command again{where} with --rescue-from={shlex.quote(place)}"


def slots_in_the_way(size: int) -> str:
    return f"freeing {size_text(size)} in the slots of --rescue: the workers need that memory at their start"


def killed_beside_slots(size: int, *, has_trained: bool) -> str:
    how = "for lack of memory" if has_trained else "at its start"
    then = ", and the job makes no more snapshots" * has_trained
    return f"a worker was killed {how}; the slots of --rescue held {size_text(size)}; they are freed{then}"


def shards_not_written(why: str) -> str:
    return f"cannot write this node's shards to the shared folder: {why}"


SHARDS_STALLED = shards_not_written(STALLED)


def drop_not_recorded(why: str) -> str:
    return f"cannot record that the snapshots are dropped: {why}; another node may bring one back"


def torn_save(path: str) -> str:
    return f"removed {path}; a worker ended inside torch.save and left it incomplete"


def only_warns_of_hang(rank: int, idle_s: float) -> str:
    return (
        f"rank {rank} has made no progress for {idle_s:.0f} s; with no restart left, only --hang-timeout would stop it"
    )
