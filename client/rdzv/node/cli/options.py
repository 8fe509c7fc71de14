"""The options of rdzvrun, parsed and checked. torchrun's options keep torchrun's meaning."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import MAGIC_NUMBER
from typing import Any, Literal

from rdzv.node.agent.diagnosis.hang_limits import HangLimits
from rdzv.node.agent.failures import hardware
from rdzv.node.cli import divided, services
from rdzv.node.cli.arguments import CommandLine, GivenText, UsageError, read
from rdzv.node.cli.chaos import Chaos
from rdzv.node.cli.command import EntryPoint, working_directory
from rdzv.node.cli.confines import cpu_count
from rdzv.node.cli.devices import DeviceError, count_devices, has_plugin_backends, visibility_variable
from rdzv.node.cli.node_options import NodeOptions, complete
from rdzv.node.cli.numa import worker_cpus
from rdzv.node.cli.rendezvous import ETCD_BACKENDS, with_place
from rdzv.node.cli.rescue_places import LATEST, branch_option, rescue_places
from rdzv.node.cli.several_addresses import CURE, addresses
from rdzv.node.cli.values import as_name, as_nnodes, as_seconds_or_auto, as_timeout, as_timeout_or_auto
from rdzv.node.schedulers import slurm
from rdzv.node.schedulers.allocation import scheduler_job, scheduler_lineage
from rendezvousd.common.redaction import secret_values, without_secrets
from rendezvousd.common.text import one_line
from rendezvousd.common.values import COUNT_MAX, choice, is_whole, number, seconds, whole

__all__ = ["Options", "UsageError", "check_alone", "interpret", "parse"]

_RETRY_MAX_S = 1.0  # the daemon assumes this if workers end with their lease
_HOSTED_BACKENDS = ("c10d", "static")  # of torch, where one node hosts the rendezvous, as here
# torchrun's variables besides PET_*, with their fields. An option overrides its variable.
_TORCH_VARIABLES = {
    "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": ("shutdown_timeout_s", seconds()),
    "TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT": ("exit_barrier_timeout_s", seconds()),
    "TORCHELASTIC_HEALTH_CHECK_PORT": ("health_check_port", whole(1, 65535)),
}
COMMAND_LINE_MAX = 2000  # characters


@dataclass(frozen=True, slots=True, kw_only=True)
class Options(NodeOptions):
    """The command line of rdzvrun with its defaults: a node, and how it runs its workers. Durations are in seconds.

    A row of `option_table` with a reader sets the field of its name. `parse` sets the others.
    """

    log_level: Literal["info", "debug"] = "info"
    log_time: bool = False
    outcome_file: str | None = None
    module: bool = False
    no_python: bool = False
    run_path: bool = False
    is_source: bool = True  # the program is Python source, so it can be forked and can run with hooks
    training_script: str
    training_script_args: tuple[str, ...]
    exit_barrier_timeout_s: float | None = None  # None: a node that has succeeded waits for the outcome of the job
    drain_grace_s: float = 300.0
    drain_file: str | None = None
    drain_notices: str = ""  # who is asked; empty: nothing
    virtual_local_rank: bool = False
    signals_to_handle: tuple[str, ...] = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")  # torchrun's
    no_retry_exit_codes: frozenset[int] = frozenset()
    exit_codes: Literal["rdzvrun", "torchrun"] = "rdzvrun"
    console: Literal["auto", "all", "rank0"] = "auto"
    log_line_prefix_template: str = ""
    log_dir: str | None = None
    logs_specs: str | None = None  # the plug-in that places log files
    redirects: str = "0"
    tee: str = "0"
    local_ranks_filter: tuple[int, ...] = ()  # empty: all
    duplicate_stdout_filters: tuple[str, ...] = ()
    duplicate_stderr_filters: tuple[str, ...] = ()
    start_method: Literal["zygote", "exec"] = "zygote"
    vouches_for_forks: bool = field(default=False, compare=False)  # the user has named the zygote, or a module for it
    counts_steps: bool = True  # of torch's optimizers, without an option
    reports_steps: bool = False  # the same with --progress=optimizer, which makes each one count as rdzv.progress()
    step_pattern: str = ""  # of --progress=output
    learns_imports: bool = True  # the zygote preloads the installed packages that the script imports
    learn_packages: tuple[str, ...] = ()  # besides the tested ones
    preload: tuple[str, ...] = ()  # imported by the zygote besides torch ...
    # ... and those that are imported from the second round on. DistributedDataParallel and torch.optim import the
    # default at their first use. It takes about as long as torch itself.
    preload_later: tuple[str, ...] = ("torch._dynamo",)
    compile_cache: str = ""  # absolute; empty: none
    isolate: Literal["", "pid"] = ""
    inprocess_timeout_s: float = 10.0  # how long a worker may take to leave a broken round
    checkpoint_dir: str = ""  # absolute
    on_step_loss: str = "warn"
    bad_numbers: str = "retry"  # with --rescue
    collective_timeout_s: float | None = None
    warn_after_s: float = 180.0  # 0: never
    warns_of_size: bool = True
    rescue_dir: str = ""  # absolute; empty: the workers choose
    rescue_from: str = ""  # absolute
    rescue_bucket: str = ""  # if one of these two names a bucket. That field is then empty
    rescue_from_bucket: str = ""  # the name of the training there
    rescue_bandwidth: float | None = None  # bytes a second; None: auto
    rescue_settings: Literal["saved", "new"] = "saved"
    rescue_export: str = ""  # absolute
    takes_latest: bool = False  # --rescue-from=latest
    chain: str = ""  # with --rescue, the same for all runs of this command
    relative_chain: str = ""  # the same in any working directory
    rescue_inexact: bool = False
    rescue_budget: int = 1
    rescue_interval_s: float | None = None  # None: auto
    rescue_write_interval_s: float | None = None  # None: auto
    command_line: str = ""  # with --rescue, the script and its arguments without secrets
    rescue_command: str = ""  # see Owner in rdzv.rescue.storage.core.owner
    rescue_run: str = ""  # the same
    rehearse: bool = False
    rehearse_resume: bool = False
    rehearsed_bucket: str = ""  # that of the real job; a rehearsal only tries its keys
    rehearse_after: int = 7  # a prime, so that the rescue is inside the cycles of a script
    lineage: str = ""  # with --rescue; see Work in rendezvous.proto
    continues: bool = False  # the same
    no_progress_restarts: int = 3  # rounds in a row without a greater step, until the job fails; 0: no limit
    health_checks: Literal["on", "warn", "off"] = "on"  # the built-in ones
    health_timeout_s: float = 60.0  # of `health_command`
    self_test: bool = False  # the script is that of rdzv.node.self_test
    chaos: Chaos | None = None  # deliberate faults
    health_check_port: int | None = None  # replies to HTTP probes
    event_log_handler: str = "null"  # torch's name of the handler that gets its events
    monitor_interval_s: float = 0.1  # without effect, like others that `notes` names
    worker_cpus: tuple[tuple[int, ...], ...] = ()  # that each local rank may use (--numa-binding); empty: all of them
    ended_launches: str = ""  # under --wrap, the path of that list; see rdzv.rescue.worker.files.ended_launches
    replaces: Literal["", "torch", "deepspeed"] = ""  # under --wrap, whose launcher the command wanted to start

    @property
    def branches(self) -> bool:
        """Return whether the job only reads the training of --rescue-from."""
        return self.rescue_settings == "new" or bool(self.rescue_export)

    @property
    def is_trial(self) -> bool:
        """Return whether the job only tries something, and ends with its own verdict."""
        return self.self_test or self.rehearse or self.rehearse_resume

    @property
    def drains(self) -> bool:
        """Return whether a SIGTERM may belong to a drain."""
        return bool(self.drain_signals or self.drain_file or self.drain_notices or self.rescue)

    @property
    def enforced_checks(self) -> frozenset[str]:
        """Return the checks that make a node unfit. The site's own was asked for, so it counts in each mode. In a
        self-test no check costs the seat, because the test reports them."""
        built_in = (hardware.GPU,) if self.health_checks == "on" else ()
        return frozenset(() if self.self_test else (*built_in, hardware.COMMAND))


def parse(argv: Sequence[str], environ: Mapping[str, str]) -> Options:
    """Parse the command line, without the program's name. Raises UsageError, and SystemExit for --help and --version.

    If there may be accelerators to count, it asks torch in a child process.
    """
    return interpret(read(argv, environ), environ)


def interpret(line: CommandLine, environ: Mapping[str, str]) -> Options:
    """Return the options of a command line without --wrap. Raises UsageError."""
    notes: list[str] = []
    services.check(line)
    line = services.without_trainer_options(line, notes)
    service, needs = services.read(line)
    options = Options(
        **_plain_fields(line, environ), training_script=line.script, training_script_args=line.script_args
    )
    options = replace(options, service=service, needs=needs, ready_command=line.text("ready_command"))
    if options.rehearse_resume and "rehearse_after" not in line.given:
        options = replace(options, rehearse_after=0)
    options = _with_rendezvous(options, line, environ, notes)
    options = _with_workers(options, line, environ, notes)
    if options.has_services and options.standalone:
        raise UsageError("a trainer and its services need a place to meet: give all the same --rdzv-endpoint=HOST")
    if service:  # nothing is preloaded for it, and nothing watches its steps
        options = replace(
            options, start_method="exec", counts_steps=False, hang_limits=HangLimits(), warns_of_size=False
        )
    numa = line.take("numa_binding", "", choice("node", "socket", "exclusive", "core-complex"))
    entry = EntryPoint(
        "module" if options.module else "program" if options.no_python else "script", line.script, line.script_args
    )
    options = complete(replace(options, warnings=(*notes, *_without_effect(line))), entry, environ)
    options = _with_lineage(options, entry, environ) if options.rescue else options
    # Last, because it may take seconds, and a typo should be reported at once.
    options = replace(options, nproc_per_node=_nproc(line, environ, virtual=options.virtual_local_rank))
    options = _with_dividend(options)
    return _bound(options, line.given["numa_binding"], environ) if numa else options


def _with_dividend(options: Options) -> Options:
    """Return the options with what `${N/world_size}` demands of the job's size. Raises UsageError."""
    if options.service:
        return options
    sizes = range(options.min_nodes, options.max_nodes + 1, math.lcm(options.node_multiple, options.segment_size or 1))
    dividend = divided.dividend_of_nodes(options.training_script_args, options.nproc_per_node, sizes)
    if dividend and options.recovery == "inprocess":
        raise UsageError("with --recovery=inprocess, workers keep their arguments; use world.size, not ${N/world_size}")
    return replace(options, dividend=dividend)


def check_alone(line: CommandLine, environ: Mapping[str, str]) -> None:
    """Raises UsageError for options that are wrong whatever the script and the place of the rendezvous are."""
    services.check(line)
    _plain_fields(line, environ)
    line.take("nnodes", (1, 1), as_nnodes)
    line.take("rdzv_id", "", as_name)
    _late_seats(line, is_source=True)
    rescue_places(line)
    _rescue_interval_s(line)
    _write_interval_s(line)
    _outage_timeout_s(line)
    _hang_limits(line, environ, rescue=_rescue(line))
    _start_method(line, True, [])
    _progress_fields(line, True, [])


def _plain_fields(line: CommandLine, environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the values that have a field of their own."""
    fields = line.fields()
    for variable, (name, reader) in _TORCH_VARIABLES.items():
        if name not in fields and environ.get(variable):
            fields[name] = GivenText(environ[variable], variable).read(reader)
    if "drain_grace_s" in fields:
        fields.setdefault("drain_signals", ("SIGTERM",))
    if "resume_args" in fields and "checkpoint_dir" not in fields:
        raise UsageError("--resume-args needs --checkpoint-dir, the folder into which the script saves")
    if "checkpoint_dir" in fields and "resume_args" not in fields:
        raise UsageError("--checkpoint-dir needs --resume-args, such as --resume-args='--resume {}'")
    if "resume_args" in fields and (_rescue(line) or fields.get("recovery") == "inprocess"):
        raise UsageError("--rescue and --recovery=inprocess resume by themselves: give them without --resume-args")
    return fields


def _with_rendezvous(options: Options, line: CommandLine, environ: Mapping[str, str], notes: list[str]) -> Options:
    """Return the options with the job's name, its size, and where its nodes meet."""
    conf, on_daemon_loss = options.rdzv_conf, options.on_daemon_loss
    least, most = line.take("nnodes", (1, 1), as_nnodes)
    options = with_place(replace(options, min_nodes=least, max_nodes=most), line, environ, notes)
    backend = line.take("rdzv_backend", "rendezvousd", choice("rendezvousd", *_HOSTED_BACKENDS, *ETCD_BACKENDS))
    meant = "always" if conf.is_host else "never"
    if conf.is_host is not None and "host_daemon" in line.given and options.host_daemon != meant:
        why = f"--rdzv-conf has is_host={conf.is_host}, which means {meant}: give one of them"
        line.given["host_daemon"].refuse(why.lower())
    if on_daemon_loss == "stop" and conf.retry_max_s is not None and conf.retry_max_s > _RETRY_MAX_S:
        raise UsageError(
            f"--rdzv-conf: retry_max={conf.retry_max_s:g} and --on-daemon-loss=stop: the workers' lease could end in "
            f"this pause; expected at most {_RETRY_MAX_S:g}"
        )
    if on_daemon_loss == "stop" and options.standalone:
        on_daemon_loss = "continue"
        notes.append("--on-daemon-loss=stop has no effect: the daemon runs inside this launcher")
    return replace(
        options,
        run_id=line.take("rdzv_id", "", as_name),
        etcd_backend=f"{line.given['rdzv_backend'].source}={backend}" if backend in ETCD_BACKENDS else "",
        on_daemon_loss=on_daemon_loss,
    )


def _with_workers(options: Options, line: CommandLine, environ: Mapping[str, str], notes: list[str]) -> Options:
    """Return the options with how workers run the script. --run-path overrides --module and --no-python, as in
    torchrun."""
    run_path = line.flag("run_path")
    module = line.flag("module") and not run_path
    no_python = line.flag("no_python") and not run_path
    if module and no_python:
        raise UsageError("--module and --no-python exclude each other: give one of them")
    directory = working_directory()
    if not directory:
        notes.append("the working directory was removed")
    if not module and not no_python:
        _check_script(line.script, directory or "the working directory, which was removed")
    # The timers name workers by their process ids.
    if options.isolate and environ.get("TORCHELASTIC_ENABLE_FILE_TIMER") == "1":
        line.given["isolate"].refuse("give it without TORCHELASTIC_ENABLE_FILE_TIMER=1")
    forkable = bool(directory) and not no_python and (module or _is_source(line.script))
    rescue = _rescue(line)
    if rescue and not forkable:
        raise UsageError("--rescue needs a script or a module of Python source, which it runs with its hooks")
    if options.collective_timeout_s and not forkable:
        raise UsageError("--collective-timeout needs a script or a module of Python source, which it runs with hooks")
    if line.script_args[:1] == ("--",):
        notes.append("the script gets the -- after its name, which torchrun drops; rdzvrun needs none")
    return replace(
        options,
        late_seats=_late_seats(line, is_source=forkable),
        rescue=rescue,
        **rescue_places(line)._asdict(),
        takes_latest=line.text("rescue_from") == LATEST,
        rescue_inexact=line.flag("rescue_inexact"),
        rescue_interval_s=_rescue_interval_s(line),
        rescue_write_interval_s=_write_interval_s(line),
        outage_timeout_s=_outage_timeout_s(line),
        module=module,
        no_python=no_python,
        run_path=run_path,
        is_source=forkable,
        start_method=_start_method(line, forkable, notes),
        vouches_for_forks=line.text("start_method") == "zygote" or bool(options.preload),
        **_progress_fields(line, forkable, notes),
        warns_of_size=not line.flag("no_size_warning"),
        learns_imports=not line.flag("no_learn_imports"),
        hang_limits=_hang_limits(line, environ, rescue=rescue),
    )


def _late_seats(line: CommandLine, *, is_source: bool) -> bool:
    if not line.flag("late_seats"):
        return False
    if line.fields().get("recovery") != "inprocess":
        raise UsageError("--late-seats is for --recovery=inprocess; add that option")
    if not is_source:
        raise UsageError("--late-seats needs a script or a module of Python source, which it runs with a hook")
    return True


def _rescue_interval_s(line: CommandLine) -> float | None:
    text = line.text("rescue_interval")
    if not text and line.fields().get("on_step_loss") == "fail":
        return 0.0
    return None if text in ("", "auto") else line.given["rescue_interval"].read(as_seconds_or_auto)


def _write_interval_s(line: CommandLine) -> float | None:
    is_auto = line.text("rescue_write_interval") in ("", "auto")
    return None if is_auto else line.given["rescue_write_interval"].read(as_timeout_or_auto)


def _outage_timeout_s(line: CommandLine) -> float | None:
    is_auto = line.text("outage_timeout") in ("", "auto")
    return None if is_auto else line.given["outage_timeout"].read(as_seconds_or_auto)


def _with_lineage(options: Options, entry: EntryPoint, environ: Mapping[str, str]) -> Options:
    job, continues = scheduler_lineage(environ)
    named = options.run_id if options.run_id_given else ""
    words = without_secrets(" ".join([entry.name, *entry.args]), secret_values(environ))
    options = replace(options, command_line=one_line(words)[:COMMAND_LINE_MAX])
    options = replace(options, rescue_command=entry.lineage(f"{job} {named}", working_directory()))
    if named not in ("", scheduler_job(environ)):  # that id separates no two runs of the scheduler's job
        options = replace(options, rescue_run=entry.lineage(named, ""))
    # The tasks of an array often differ in nothing else.
    task = f"{LATEST} {slurm.array_task(environ)}"
    chain = entry.lineage(task, working_directory())
    relative = replace(entry, name=entry.name.removeprefix(working_directory() + "/"))
    options = replace(options, chain=chain, relative_chain=relative.lineage(task, ""))
    if options.rescue_export:  # it is no run of its command
        return replace(options, chain="", relative_chain="", rescue_command="export")
    if options.takes_latest:
        return replace(options, lineage=chain, continues=True)
    return replace(options, lineage=entry.lineage(job, working_directory()), continues=continues) if job else options


def _rescue(line: CommandLine) -> bool:
    rescue = line.flag("rescue") or line.flag("rehearse") or branch_option(line) is not None
    if "rehearse_after" in line.given and not (line.flag("rehearse") or line.flag("rehearse_resume")):
        line.given["rehearse_after"].refuse("it is for --rehearse and --rehearse-resume; add one of them")
    is_inprocess = line.fields().get("recovery") == "inprocess"
    if line.flag("rehearse_resume") and (rescue or is_inprocess or line.flag("self_test")):
        raise UsageError(
            "--rehearse-resume tries a script's own checkpoints: give it without --rescue, --rehearse, --self-test and "
            "--recovery=inprocess"
        )
    if line.flag("rehearse") and (line.flag("self_test") or is_inprocess):
        raise UsageError("--rehearse tries --rescue on a script: give it without --self-test and --recovery=inprocess")
    if rescue and is_inprocess:
        raise UsageError(
            "--rescue and --recovery=inprocess exclude each other: survivors keep their state with the second"
        )
    for name in (
        "rescue_dir",
        "rescue_from",
        "rescue_interval",
        "rescue_write_interval",
        "rescue_inexact",
        "rescue_budget",
        "rescue_bandwidth",
    ):
        if (line.flag(name) if name == "rescue_inexact" else line.text(name)) and not rescue:
            line.given[name].refuse("it is for --rescue; add that option")
    return rescue


def _bound(options: Options, numa: GivenText, environ: Mapping[str, str]) -> Options:
    """Return the options with the CPUs of each worker. It asks torch in a child process."""
    try:
        cpus = worker_cpus(numa.text, options.nproc_per_node, environ)
    except DeviceError as error:
        numa.refuse(f"torch cannot tell which CPUs are near the GPUs: {error}")
    if cpus:
        return replace(options, worker_cpus=cpus)
    note = f"{numa.source}={numa.text} has no effect: this host has one NUMA node"
    return replace(options, warnings=(*options.warnings, note))


def _hang_limits(line: CommandLine, environ: Mapping[str, str], *, rescue: bool) -> HangLimits:
    """Return how long workers may make no progress."""
    for_rescue = rescue and "hang_timeout" not in line.given
    learns = for_rescue or line.text("hang_timeout") == "auto"
    sleep_s = number(environ.get("TORCHELASTIC_UNINTERRUPTIBLE_STATE_TIMEOUT", ""))
    return HangLimits(
        steps_s=None if learns else line.take("hang_timeout", None, as_timeout_or_auto),
        learns=learns,
        for_rescue=for_rescue,
        start_s=line.take("start_timeout", None, as_timeout),
        exit_s=line.take("exit_timeout", None, as_timeout),
        sleep_s=sleep_s if sleep_s > 0 else None,  # torch takes any other text as no limit
    )


def _start_method(line: CommandLine, forkable: bool, notes: list[str]) -> Literal["zygote", "exec"]:
    """Return the start method. torchrun's values have no effect on scripts there; here each selects the nearest
    method."""
    given = line.given.get("start_method")
    asked = line.take("start_method", "zygote", choice("zygote", "exec", "spawn", "fork", "forkserver"))
    method: Literal["zygote", "exec"] = "exec" if asked in ("exec", "spawn") or not forkable else "zygote"
    if given is not None and asked in ("spawn", "fork", "forkserver"):
        notes.append(f"{given.source}={asked}: taken as {method}")
    elif given is not None and asked != method:
        notes.append(f"{given.source}={asked} has no effect: only Python source can be run by a forked process")
    if method == "exec":
        names = ("learn_packages", "preload", "preload_later")
        unused = [line.given[name].source for name in names if line.text(name)]
        notes += [f"{source} has no effect: it is for --start-method=zygote" for source in unused]
    return method


def _progress_fields(line: CommandLine, is_source: bool, notes: list[str]) -> dict[str, Any]:
    """Return what counts as a step."""
    asked = line.take("progress", "", _as_progress)
    if asked == "optimizer" and not is_source:
        notes.append(f"{line.given['progress'].source}={asked} has no effect: it is for Python source")
    pattern = asked.partition("output:")[2]
    return {"counts_steps": not asked, "reports_steps": asked == "optimizer" and is_source, "step_pattern": pattern}


def _as_progress(text: str) -> str:
    kind, _, pattern = text.partition(":")
    if text not in ("optimizer", "off") and not (kind == "output" and pattern):
        raise ValueError("expected optimizer, output:REGEX or off")
    try:
        re.compile(pattern)
    except (re.error, OverflowError, RecursionError) as error:
        raise ValueError(f"expected a regular expression after output: ({error})") from None
    return text


def _is_source(script: str) -> bool:
    """Return whether it is a directory or zip file with a __main__.py, or a file of Python source."""
    return os.path.isdir(script) or (os.path.isfile(script) and not _is_bytecode(script))


def _is_bytecode(script: str) -> bool:
    """Return whether Python runs this file as bytecode. It looks at the name, and then at the first bytes."""
    if script.endswith(".pyc"):
        return True
    try:
        with open(script, "rb") as file:
            return file.read(len(MAGIC_NUMBER)) == MAGIC_NUMBER
    except OSError:
        return False  # the worker reports the error


def _check_script(script: str, directory: str) -> None:
    if os.path.isdir(script):
        if not os.path.exists(os.path.join(script, "__main__.py")):
            raise UsageError(f"training script {script}: a directory without __main__.py; expected a Python file")
    elif not os.path.exists(script):
        where, advice = f" in {directory}", "give its path, or -m for a module, or --no-python for a program"
        if os.path.isabs(script):
            where, advice = "", "give the path of a Python file"
        elif addresses(script) or addresses(script.rpartition(":")[0]):
            advice = f"the endpoint before it seems to have several addresses: {CURE}"
        elif re.fullmatch(r"python[0-9.]*", script):
            advice = f"leave {script} out, because rdzvrun starts Python itself"
        raise UsageError(f"training script {script}: no such file{where}; {advice}")


def _nproc(line: CommandLine, environ: Mapping[str, str], *, virtual: bool) -> int:
    given = line.given.get("nproc_per_node", GivenText("1", "--nproc-per-node"))
    text = given.text.strip()
    count = int(text) if is_whole(text) and 1 <= int(text) <= COUNT_MAX else _count(given, text, environ)
    variable = visibility_variable(environ)
    visible = environ.get(variable)
    if virtual and visible is not None and count > len(visible.split(",")):
        given.refuse(f"--virtual-local-rank gives each worker a GPU, and {variable}={visible} has fewer")
    return count


def _count(given: GivenText, text: str, environ: Mapping[str, str]) -> int:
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


def _without_effect(line: CommandLine) -> list[str]:
    """Return one line for each given option that does not have its usual effect."""
    reasons = {"monitor_interval": "the end of a worker is noticed at once"}
    if all(part.rpartition(":")[2] in ("", "0") for part in line.text("tee").split(",")):
        for dest in ("duplicate_stdout_filters", "duplicate_stderr_filters"):
            reasons[dest] = "only output that --tee selects is copied"
    if not (line.flag("rescue") or line.flag("rehearse")):
        reasons["bad_numbers"] = "it is for --rescue"
    if "health_command" not in line.given:
        reasons["health_timeout"] = "it is for --health-command"
    return [f"{line.given[dest].source} has no effect: {why}" for dest, why in reasons.items() if dest in line.given]
