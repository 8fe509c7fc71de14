"""The options of rdzvrun, parsed and checked. torchrun's options keep torchrun's meaning."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from rdzv.net.arbiters import Arbiter, Etcd
from rdzv.net.endpoints import Endpoint
from rdzv.net.own_certificate import certificate_warnings
from rdzv.node.agent.progress_watch import Limits
from rdzv.node.cli.arguments import CommandLine, Given, UsageError, read
from rdzv.node.cli.chaos import Chaos, parse_chaos
from rdzv.node.cli.command import Command, describe, scheduler_step
from rdzv.node.cli.devices import DeviceError, count_devices, cpu_count, has_plugin_backends
from rdzv.node.cli.health import HealthOptions, health_options
from rdzv.node.cli.numa import worker_cpus
from rdzv.node.cli.rdzv_conf import (
    RdzvConf,
    parse_rdzv_conf,
    scheduler_job,
    scheduler_place,
    scheduler_submission,
)
from rdzv.node.cli.rendezvous import ETCD_BACKENDS, Rendezvous, find_rendezvous
from rdzv.node.cli.shape import Shape, shape_options
from rdzv.node.cli.values import (
    COUNT_MAX,
    Values,
    as_address,
    as_choice,
    as_console,
    as_drain_notices,
    as_exit_code_style,
    as_exit_codes,
    as_filters,
    as_flag,
    as_hang_timeout,
    as_logs_specs,
    as_modules,
    as_name,
    as_nnodes,
    as_on_daemon_loss,
    as_ranks,
    as_recovery,
    as_seconds,
    as_signals,
    as_streams,
    as_text,
    as_timeout,
    as_whole,
    is_whole,
    option,
    reading,
    uninterruptible_limit,
)

__all__ = ["Options", "UsageError", "digest_entry", "entry_digest", "parse"]

_DRAIN_GRACE_S = 300.0
_SHUTDOWN_TIMEOUT_S = 30.0  # torchrun's
_RETRY_MAX_S = 1.0  # the daemon assumes this if workers end with their lease
_SIGNALS = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"  # torchrun's
# DistributedDataParallel and torch.optim import this at their first use. It takes about as long as torch itself.
_PRELOAD_LATER = ("torch._dynamo",)
_HOSTED_BACKENDS = ("c10d", "static")  # of torch, where one node hosts the rendezvous, as here


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The command line with its defaults. Durations are in seconds. `parse` sets the fields that are no `option`."""

    min_nodes: int
    max_nodes: int
    shape: Shape
    nproc_per_node: int
    max_restarts: int = option(0, as_whole(0))
    role: str
    node_rank: int | None = option(None, as_whole(0))  # preferred group rank in a first round
    standalone: bool  # the daemon runs inside this launcher
    endpoints: tuple[Endpoint, ...]  # of the daemon; empty if standalone, or with an arbiter
    arbiter: Arbiter | None  # in which the daemons of the nodes elect their leader
    maybe_etcd: Etcd | None  # the arbiter, if an etcd answers at `endpoints`
    host_daemon: Literal["auto", "always", "never"]
    is_master_addr: bool  # the endpoint was given as the master's address, which is the host of node rank 0
    is_default_endpoint: bool  # the user has named no host, so the nodes meet on this one
    master: Endpoint | None  # if standalone, where the workers must meet; None: on any free port
    command: Command
    run_id: str  # empty: a daemon that serves only one job knows it
    run_id_given: bool  # otherwise the scheduler's job id, or a random id if standalone
    rdzv_conf: RdzvConf
    submission: str  # shared by the nodes of one submission; "" if there is none
    node_name: str  # empty: named after the host
    log_time: bool = option(False, as_flag)
    outcome_file: str | None = option(None, as_text)
    local_addr: str | None = option(None, as_address)
    on_daemon_loss: Literal["continue", "stop"]
    module: bool
    no_python: bool
    run_path: bool
    training_script: str
    training_script_args: tuple[str, ...]
    shutdown_timeout_s: float
    exit_barrier_timeout_s: float | None  # None: a node that has succeeded waits for the outcome of the job
    drain_grace_s: float = option(_DRAIN_GRACE_S, as_seconds)
    drain_signals: tuple[str, ...]
    drain_file: str | None = option(None, as_text)
    drain_notices: str = option("", as_drain_notices)  # who is asked; empty: nothing
    virtual_local_rank: bool = option(False, as_flag)
    signals_to_handle: tuple[str, ...] = option(tuple(_SIGNALS.split(",")), as_signals)
    no_retry_exit_codes: frozenset[int] = option(frozenset(), as_exit_codes)
    exit_codes: Literal["rdzvrun", "torchrun"] = option("rdzvrun", as_exit_code_style)
    console: Literal["auto", "all", "rank0"] = option("auto", as_console)
    log_line_prefix_template: str = option("", lambda given: given.text)
    log_dir: str | None = option(None, as_text)
    logs_specs: str | None = option(None, as_logs_specs)  # the plug-in that places log files
    redirects: str = option("0", as_streams)
    tee: str = option("0", as_streams)
    local_ranks_filter: tuple[int, ...] = option((), as_ranks)  # empty: all
    duplicate_stdout_filters: tuple[str, ...] = option((), as_filters)
    duplicate_stderr_filters: tuple[str, ...] = option((), as_filters)
    start_method: Literal["zygote", "exec"]
    reports_steps: bool  # of torch's optimizers, as progress
    learns_imports: bool  # the zygote preloads the installed packages that the script imports
    learn_packages: tuple[str, ...] = option((), as_modules)  # besides the tested ones
    preload: tuple[str, ...] = option((), as_modules)  # imported by the zygote besides torch ...
    # ... and those that are imported from the second round on
    preload_later: tuple[str, ...] = option(_PRELOAD_LATER, as_modules)
    isolate: Literal["", "pid"]
    recovery: Literal["process", "inprocess"] = option("process", as_recovery)
    inprocess_timeout_s: float = option(10.0, as_seconds)  # how long a worker may take to leave a broken round
    on_step_loss: str = option("warn", as_choice("warn", "fail"))
    # rounds in a row without a greater step, until the job fails; 0: no limit
    no_progress_restarts: int = option(3, as_whole(0))
    hang_limits: Limits  # how long workers may make no progress
    health: HealthOptions
    self_test: bool = option(False, as_flag)  # the script is that of rdzv.node.launcher.self_test
    chaos: Chaos | None = option(None, reading(parse_chaos))  # deliberate faults
    health_check_port: int | None  # replies to HTTP probes
    event_log_handler: str = option("null", as_text)  # torch's name of the handler that gets its events
    monitor_interval_s: float = option(0.1, as_seconds)  # without effect, like others that `notes` names
    worker_cpus: tuple[tuple[int, ...], ...]  # that each local rank may use (--numa-binding); empty: all of them
    notes: tuple[str, ...]  # one line for each option without effect, or with an unexpected one


def parse(argv: Sequence[str], environ: Mapping[str, str]) -> Options:
    """Parse the command line, without the program's name. Raises UsageError, and SystemExit for --help and --version.

    If there may be accelerators to count, it asks torch in a child process.
    """
    line = read(argv, environ)
    values = Values(line.given)
    notes: list[str] = []
    nodes = values.take("nnodes", (1, 1), as_nnodes)
    conf = values.take("rdzv_conf", RdzvConf(), reading(parse_rdzv_conf))
    notes += [f"--rdzv-conf: {note}" for note in conf.notes]
    rendezvous = find_rendezvous(values, environ, nodes, conf, notes)
    if conf.node_name is not None:
        notes.append("--rdzv-conf: node_name is deprecated here: use --node-name")
    run_id = values.take("rdzv_id", "", as_name)
    on_daemon_loss = _on_daemon_loss(values, conf)
    if on_daemon_loss == "stop" and rendezvous.is_standalone:
        on_daemon_loss = "continue"
        notes.append("--on-daemon-loss=stop has no effect: the daemon runs inside this launcher")
    how = _how(values, line, notes)
    numa = values.take("numa_binding", "", as_choice("node", "socket", "exclusive", "core-complex"))
    notes += _notes(values, environ)
    notes += certificate_warnings(conf.credentials, environ)
    shape = shape_options(values, has_label=bool(conf.topology))
    min_nodes, max_nodes = shape.nodes(*rendezvous.nodes)
    # Slurm's label differs between all nodes, so it cannot name the domain of a segment.
    topology = conf.topology or ("" if shape.segment_size else scheduler_place(environ))
    shutdown_s = _torchs_seconds("shutdown_timeout", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT", values, environ)
    barrier_s = _torchs_seconds("exit_barrier_timeout", "TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT", values, environ)
    options = Options(
        **values.take_fields(Options),
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        shape=shape,
        health=health_options(values, notes),
        role=values.take("role", "", as_name) or "default",
        standalone=rendezvous.is_standalone,
        arbiter=rendezvous.arbiter,
        maybe_etcd=rendezvous.maybe_etcd,
        endpoints=rendezvous.endpoints,
        host_daemon=_host_daemon(values, conf),
        is_master_addr=rendezvous.is_master_addr,
        is_default_endpoint=rendezvous.is_default,
        master=rendezvous.master,
        command=_command(values, line, rendezvous, environ),
        run_id=run_id or (_random_id() if rendezvous.is_standalone else scheduler_job(environ)),
        run_id_given=bool(run_id),
        rdzv_conf=replace(conf, topology=topology),
        submission=conf.submission or scheduler_submission(environ),
        node_name=values.take("node_name", conf.node_name or "", as_name),
        on_daemon_loss=on_daemon_loss,
        module=how.module,
        no_python=how.no_python,
        run_path=how.run_path,
        training_script=line.script,
        training_script_args=line.script_args,
        shutdown_timeout_s=_SHUTDOWN_TIMEOUT_S if shutdown_s is None else shutdown_s,
        exit_barrier_timeout_s=barrier_s,
        health_check_port=_health_check_port(environ),
        drain_signals=values.take("drain_signals", ("SIGTERM",) if "drain_grace" in values.given else (), as_signals),
        start_method=how.start_method,
        reports_steps=how.reports_steps,
        learns_imports=not values.flag("no_learn_imports"),
        isolate=_isolate(values, environ),
        hang_limits=_hang_limits(values, environ),
        notes=tuple(notes),
        # Last, because it may take seconds, and a typo should be reported at once.
        nproc_per_node=_nproc(values, environ, virtual=values.flag("virtual_local_rank")),
        worker_cpus=(),
    )
    return _bound(options, values.given["numa_binding"], environ) if numa else options


def _command(values: Values, line: CommandLine, rendezvous: Rendezvous, environ: Mapping[str, str]) -> Command:
    """Return what this node runs. Other commands may have its run id if that comes from Slurm's allocation or from the
    default endpoint. Nodes with a role are meant to run different commands."""
    is_shared = rendezvous.is_default or bool(environ.get("SLURM_JOB_ID"))
    is_shared = is_shared and not values.text("rdzv_id") and not values.text("role")
    follows = rendezvous.is_default and values.take("node_rank", 0, as_whole(0)) > 0  # it means the job of node 0
    return describe(
        line.script,
        None if follows else line.script_args,
        directory=_working_directory(),
        step=scheduler_step(environ) if rendezvous.nodes[1] > 1 else "",
        shared_run_id=scheduler_job(environ) if is_shared else None,
    )


def _bound(options: Options, numa: Given, environ: Mapping[str, str]) -> Options:
    """Return the options with the CPUs of each worker. It asks torch in a child process."""
    try:
        cpus = worker_cpus(numa.text, options.nproc_per_node, environ)
    except DeviceError as error:
        numa.refuse(f"torch cannot tell which CPUs are near the GPUs: {error}")
    if cpus:
        return replace(options, worker_cpus=cpus)
    note = f"{numa.source}={numa.text} has no effect: this host has one NUMA node"
    return replace(options, notes=(*options.notes, note))


def _isolate(values: Values, environ: Mapping[str, str]) -> Literal["", "pid"]:
    if not values.take("isolate", "", as_choice("pid")):
        return ""
    if environ.get("TORCHELASTIC_ENABLE_FILE_TIMER") == "1":  # the timers name workers by their process ids
        values.given["isolate"].refuse("give it without TORCHELASTIC_ENABLE_FILE_TIMER=1")
    return "pid"


def _hang_limits(values: Values, environ: Mapping[str, str]) -> Limits:
    """Return how long workers may make no progress."""
    learns = values.text("hang_timeout") == "auto"
    return Limits(
        steps_s=None if learns else values.take("hang_timeout", None, as_hang_timeout),
        learns=learns,
        start_s=values.take("start_timeout", None, as_timeout),
        sleep_s=uninterruptible_limit(environ),
    )


def entry_digest(options: Options) -> bytes:
    """Return the SHA-256 of the command: its type, the script's base name and the arguments. It shows whether nodes
    differ."""
    how: Literal["script", "module", "program"]
    how = "module" if options.module else "program" if options.no_python else "script"
    return digest_entry(how, options.training_script, options.training_script_args)


def digest_entry(how: Literal["script", "module", "program"], name: str, args: Sequence[str]) -> bytes:
    """Return the digest of a script, module or program and its arguments."""
    digest = hashlib.sha256()
    for part in (how, name if how == "module" else os.path.basename(name), *args):
        data = os.fsencode(part)
        digest.update(b"%d:" % len(data) + data)  # lengths, so that no two lists have the same bytes
    return digest.digest()


def _random_id() -> str:
    from uuid import uuid4  # only needed here, and slow to import

    return str(uuid4())


def _on_daemon_loss(values: Values, conf: RdzvConf) -> Literal["continue", "stop"]:
    wanted = values.take("on_daemon_loss", "continue", as_on_daemon_loss)
    if wanted == "stop" and conf.retry_max_s is not None and conf.retry_max_s > _RETRY_MAX_S:
        raise UsageError(
            f"--rdzv-conf: retry_max={conf.retry_max_s:g} and --on-daemon-loss=stop: the workers' lease could end in "
            f"this pause; expected at most {_RETRY_MAX_S:g}"
        )
    return "stop" if wanted == "stop" else "continue"


def _host_daemon(values: Values, conf: RdzvConf) -> Literal["auto", "always", "never"]:
    found = values.take("host_daemon", "", as_choice("auto", "always", "never"))
    if conf.is_host is None:
        return "always" if found == "always" else "never" if found == "never" else "auto"
    meant: Literal["always", "never"] = "always" if conf.is_host else "never"
    if found not in ("", meant):
        given = values.given["host_daemon"]
        given.refuse(f"--rdzv-conf has is_host={conf.is_host}, which means {meant}: give one of them".lower())
    return meant


def _torchs_seconds(dest: str, torchs: str, values: Values, environ: Mapping[str, str]) -> float | None:
    """Return an option for which torchrun has a second variable, `torchs`. None: it is not given."""
    if dest not in values.given and environ.get(torchs):
        return as_seconds(Given(environ[torchs], torchs))
    return values.take(dest, None, as_seconds)


def _health_check_port(environ: Mapping[str, str]) -> int | None:
    name = "TORCHELASTIC_HEALTH_CHECK_PORT"
    return as_whole(1, 65535)(Given(environ[name], name)) if environ.get(name) else None


# ------------------------------------------------------------------------------------------------ workers


@dataclass(frozen=True, slots=True)
class _How:
    module: bool
    no_python: bool
    run_path: bool
    start_method: Literal["zygote", "exec"]
    reports_steps: bool


def _how(values: Values, line: CommandLine, notes: list[str]) -> _How:
    """Return how workers run the script. --run-path overrides --module and --no-python, as in torchrun."""
    run_path = values.flag("run_path")
    module = values.flag("module") and not run_path
    no_python = values.flag("no_python") and not run_path
    if module and no_python:
        raise UsageError("--module and --no-python exclude each other: give one of them")
    directory = _working_directory()
    if not directory:
        notes.append("the working directory was removed")
    if not module and not no_python:
        _check_script(line.script, directory or "the working directory, which was removed")
    forkable = bool(directory) and not no_python and (module or _is_source(line.script))
    start_method = _start_method(values, forkable, notes)
    return _How(module, no_python, run_path, start_method, _reports_steps(values, forkable, notes))


def _start_method(values: Values, forkable: bool, notes: list[str]) -> Literal["zygote", "exec"]:
    """Return the start method. torchrun's values have no effect on scripts there; here each selects the nearest
    method."""
    given = values.given.get("start_method")
    asked = values.take("start_method", "zygote", as_choice("zygote", "exec", "spawn", "fork", "forkserver"))
    method: Literal["zygote", "exec"] = "exec" if asked in ("exec", "spawn") or not forkable else "zygote"
    if given is not None and asked in ("spawn", "fork", "forkserver"):
        notes.append(f"{given.source}={asked}: taken as {method}")
    elif given is not None and asked != method:
        notes.append(f"{given.source}={asked} has no effect: only Python source can be run by a forked process")
    if method == "exec":
        names = ("learn_packages", "preload", "preload_later")
        unused = [values.given[name].source for name in names if values.text(name)]
        notes += [f"{source} has no effect: it is for --start-method=zygote" for source in unused]
    return method


def _reports_steps(values: Values, is_source: bool, notes: list[str]) -> bool:
    """Return whether steps of optimizers are reported as progress."""
    asked = values.take("progress", "", as_choice("optimizer"))
    if asked and not is_source:
        notes.append(f"{values.given['progress'].source}={asked} has no effect: it is for Python source")
    return bool(asked) and is_source


def _is_source(script: str) -> bool:
    """Return whether it is a directory or zip file with a __main__.py, or a file of Python source."""
    return os.path.isdir(script) or (os.path.isfile(script) and not script.endswith(".pyc"))


def _working_directory() -> str:
    """Return the working directory, or an empty text if it was removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _check_script(script: str, directory: str) -> None:
    if os.path.isdir(script):
        if not os.path.exists(os.path.join(script, "__main__.py")):
            raise UsageError(f"training script {script}: a directory without __main__.py; expected a Python file")
    elif not os.path.exists(script):
        where, advice = f" in {directory}", "give its path, or -m for a module, or --no-python for a program"
        if os.path.isabs(script):
            where, advice = "", "give the path of a Python file"
        elif re.fullmatch(r"python[0-9.]*", script):
            advice = f"leave {script} out, because rdzvrun starts Python itself"
        raise UsageError(f"training script {script}: no such file{where}; {advice}")


def _nproc(values: Values, environ: Mapping[str, str], *, virtual: bool) -> int:
    given = values.given.get("nproc_per_node", Given("1", "--nproc-per-node"))
    text = given.text.strip()
    count = int(text) if is_whole(text) and 1 <= int(text) <= COUNT_MAX else _count(given, text, environ)
    visible = environ.get("CUDA_VISIBLE_DEVICES")
    if virtual and visible is not None and count > len(visible.split(",")):
        given.refuse(f"--virtual-local-rank gives each worker a GPU, and CUDA_VISIBLE_DEVICES={visible} has fewer")
    return count


def _count(given: Given, text: str, environ: Mapping[str, str]) -> int:
    """Return the number of workers: one for each device of the kind `text`."""
    if text == "cpu":
        return cpu_count()
    known = text in ("auto", "gpu", "xpu")
    if not known and not (re.fullmatch(r"[a-z][a-z0-9_]*", text) and has_plugin_backends()):
        given.refuse("expected a whole number of at least 1, or auto, cpu, gpu or xpu")
    try:
        count = count_devices(text, environ)
    except DeviceError as error:
        given.refuse(f"the devices of this host cannot be counted: {error}; give a number")
    if count == 0 and text != "auto":
        hidden = environ.get("CUDA_VISIBLE_DEVICES")
        why = "" if hidden is None or text != "gpu" else f" (CUDA_VISIBLE_DEVICES={hidden})"
        name = {"gpu": "GPU", "xpu": "XPU"}.get(text, f"device of the kind {text}")
        given.refuse(f"this host has no {name} that torch can use{why}; give a number, cpu or auto")
    return count or cpu_count()


# ------------------------------------------------------------------------------------------------ notes


def _notes(values: Values, environ: Mapping[str, str]) -> list[str]:
    """Return one line for each given option that does not have its usual effect."""
    given = values.given
    found = [
        f"{given[dest].source} has no effect: only output that --tee selects is copied"
        for dest in ("duplicate_stdout_filters", "duplicate_stderr_filters")
        if dest in given and not _some(values.text("tee"))
    ]
    if "monitor_interval" in given:
        found.append(f"{given['monitor_interval'].source} has no effect: the end of a worker is noticed at once")
    if environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") == "1":
        found.append("TORCH_DISABLE_SHARE_RDZV_TCP_STORE has no effect: every round has its own store")
    backend = values.take("rdzv_backend", "rendezvousd", as_choice("rendezvousd", *_HOSTED_BACKENDS, *ETCD_BACKENDS))
    if backend in ETCD_BACKENDS:
        found.append(f"{given['rdzv_backend'].source}={backend}: the rendezvousd daemon is used instead")
    return found


def _some(streams: str) -> bool:
    """Return whether --redirects or --tee selects any stream."""
    return any(part.rpartition(":")[2] != "0" for part in streams.split(",") if part)
