"""The environment and command line of a worker process, as torchrun sets them."""

from __future__ import annotations

import os
import random
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from rdzv.api.worker import OF_ROUND, RESCUE_JOB
from rdzv.bare import crashes
from rdzv.bare.wire import RESCUE_MOVER, RESCUE_RECORDS, RESCUE_SLOTS, RESCUE_SOCKET
from rdzv.bare.wrapped.variables import ASKED_NODES
from rdzv.net import credentials
from rdzv.node.agent.model import UNSERVED
from rdzv.node.cli import divided, services
from rdzv.node.cli.confines import cpu_count
from rdzv.node.cli.devices import visibility_variable
from rdzv.node.cli.nesting import marked
from rdzv.node.cli.script_source import is_python_name, uses_only_stdlib
from rdzv.node.processes.facts import ZygotePlan
from rdzv.node.processes.interpreter import has_rdzv, is_python, is_recent, workers_python
from rdzv.page.layout import PATH
from rendezvousd.common.services import hosts_variable

if TYPE_CHECKING:
    from rdzv.node.agent.model import Assignment
    from rdzv.node.cli.options import Options

_ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_RANK0_HOST = "RENDEZVOUSD_RANK0_HOST"
# With these, a server would join the trainer's process group, or wait for a store that no process opens.
_NOT_FOR_SERVICES = ("NODE_RANK", "TORCHELASTIC_RUN_ID", PATH)
# Matches ${local_rank} and $local_rank. A second dollar sign escapes it, as in torchrun. All other dollar signs belong
# to the script and stay (torchrun also turns each "$$" into "$").
_LOCAL_RANK = re.compile(r"\$(\$)?(?:\{local_rank\}|local_rank(?![A-Za-z0-9_]))")


def worker_environment(
    base: Mapping[str, str],
    assignment: Assignment,
    local_rank: int,
    *,
    run_id: str,
    role: str,
    error_file: str,
    endpoint: str,
    job_uid: str,
    signals_to_handle: tuple[str, ...],
    token_file: str = "",
    virtual_local_rank: bool = False,
    page: str = "",
    as_deepspeed: bool = False,
) -> dict[str, str]:
    """Return the environment of worker `local_rank`: `base` with torchrun's variables and ours.

    `endpoint` is the daemon's host:port, or several separated by commas. Empty if there is none: `error_file`,
    `token_file`, which has the workers' token, and `page` (see rdzv.page). Raises ValueError if `virtual_local_rank` is
    set and `base` has no visible device left for this worker. `as_deepspeed`: this launcher replaces DeepSpeed's.
    """
    # These variables were meant for the launcher, not for its workers.
    inherited = credentials.for_workers(run_id, base, token_file)
    inherited.pop(_ERROR_FILE, None)
    inherited.pop(ASKED_NODES, None)
    found = {
        **inherited,
        **standing_defaults(base, assignment.slots, as_deepspeed=as_deepspeed),
        **torchruns_variables(assignment, local_rank, role=role),
        **(_deepspeeds_variables(assignment) if as_deepspeed else {}),
        **(_virtual(base, local_rank) if virtual_local_rank else {}),
        "TORCHELASTIC_RUN_ID": run_id,
        **({_ERROR_FILE: error_file} if error_file else {}),
        "TORCHELASTIC_SIGNALS_TO_HANDLE": ",".join(signals_to_handle),
        "RENDEZVOUSD_ENDPOINT": endpoint,
        "RENDEZVOUSD_RUN_ID": run_id,
        "RENDEZVOUSD_JOB_UID": job_uid,
        "RENDEZVOUSD_ROUND": str(assignment.round),
        "RENDEZVOUSD_ROUND_UID": assignment.round_uid,
        "RENDEZVOUSD_STORE_GENERATION": assignment.store_generation,
        PATH: page,  # also if it is empty: this launcher may itself be a worker's child
        **service_variables(assignment),
    }
    if assignment.service:
        for name in (*torchruns_variables(assignment, local_rank, role=role), *_NOT_FOR_SERVICES):
            found.pop(name, None)
    return marked(found if assignment.is_seat else {name: it for name, it in found.items() if name not in OF_ROUND})


def service_variables(seat: Assignment) -> dict[str, str]:
    """Return the variables with which a trainer and its services find each other."""
    found = {hosts_variable(each.service): ",".join(each.hosts) for each in seat.services}
    if seat.service:
        found |= {"RENDEZVOUSD_SERVICE": seat.service, "RENDEZVOUSD_SERVICE_INDEX": str(seat.role_first_rank)}
    return found | {_RANK0_HOST: seat.master_addr} if found else found


def with_service_macros(args: Sequence[str], seat: Assignment) -> tuple[str, ...]:
    """Return the arguments with the values of this round for their macros. Raises MacroError."""
    hosts = {each.service: each.hosts for each in seat.services}
    index = seat.role_first_rank if seat.service else None
    return services.expand(args, services.macros(seat.master_addr, hosts, index))


def worker_argv(
    options: Options, environ: Mapping[str, str], local_rank: int, seat: Assignment | None = None
) -> tuple[str, ...]:
    """Return the command of worker `local_rank`, program first. ${local_rank} is replaced in the script's arguments,
    and so are the macros for the size and the services of `seat`. Raises ValueError for a macro without a value."""
    args = tuple(_with_local_rank(arg, local_rank) for arg in options.training_script_args)
    if seat is not None and not seat.service:
        args = tuple(divided.expand(arg, seat.world_size) for arg in args)
    if seat is not None and seat.services:
        args = with_service_macros(args, seat)
    if options.no_python:
        return (options.training_script, *args)
    python = workers_python(environ)
    module = ("-m",) if options.module else ()
    return (python, "-u", *module, _with_local_rank(options.training_script, local_rank), *args)


def outlived_by(options: Options) -> str:
    """Return that field of a WorkerCommand. A shell forks for each job in the background, so its forks are programs."""
    if options.service or options.isolate:
        return ""
    return "all" if options.no_python and not is_python_name(options.training_script) else "programs"


# See rdzv.bare.hooks.
STEP_HOOKS = ("step=rdzv.api.reporting:report_optimizer_step",)
COUNT_HOOKS = (
    "count=rdzv.page.counting:count_step",
    "traced=rdzv.page.counting:note_traced_update",
    "made=rdzv.page.counting:note_optimizer",
)
_OBSERVER = "rdzv.api.checkpoints.observer"
_SHARDED = "torch.distributed.checkpoint"
SAVE_HOOKS = (
    f"torch.serialization:_open_zipfile_writer={_OBSERVER}:open_archive",
    f"torch.serialization:_open_file_like={_OBSERVER}:open_file",
    f"safetensors.torch:serialize_file={_OBSERVER}:save_tensors",
    f"safetensors.torch:load_file={_OBSERVER}:load_tensors",
    f"{_SHARDED}.state_dict_saver:_save_state_dict={_OBSERVER}:save_shards",
    f"{_SHARDED}.state_dict_loader:_load_state_dict={_OBSERVER}:load_shards",
    f"{_SHARDED}._async_process_executor:_ProcessBasedAsyncCheckpointExecutor.execute_save={_OBSERVER}:save_later",
    f"{_SHARDED}._async_thread_executor:_ThreadBasedAsyncCheckpointExecutor.execute_save={_OBSERVER}:save_later",
    f"lightning_fabric.plugins.io.torch_io:TorchCheckpointIO.save_checkpoint={_OBSERVER}:save_of_lightning",
    f"lightning.fabric.plugins.io.torch_io:TorchCheckpointIO.save_checkpoint={_OBSERVER}:save_of_lightning",
)
TRAINING_HOOKS = (f"made={_OBSERVER}:follow_training",)
GUARD_HOOKS = (
    "early=rdzv.api.checkpoints.guard:watch",
    f"safetensors:safe_open={_OBSERVER}:load_tensors",
    f"safetensors.torch:safe_open={_OBSERVER}:load_tensors",
)
_RECORDER = "rdzv.rehearsal.resume.recorder:begin_recording"
REHEARSAL_HOOKS = (
    "early=rdzv.rehearsal.resume.protection:watch",
    f"torch.optim.optimizer:Optimizer.__init__={_RECORDER}",
    f"torch.utils.data.dataloader:DataLoader.__init__={_RECORDER}",
)
END_HOOKS = ("own_end=rdzv.page.counting:note_end",)
DRAIN_HOOKS = ("multiprocessing.process:BaseProcess.start=rdzv.page.loaders:start_process",)


def can_rescue(options: Options, environ: Mapping[str, str]) -> bool:
    return options.rescue and has_rdzv(environ) and is_recent(environ)


def can_seat_late(options: Options, environ: Mapping[str, str]) -> bool:
    return options.late_seats and has_rdzv(environ) and is_recent(environ)


def worker_hooks(options: Options, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the hooks that the options add to the script, apart from those of `Rescues.hooks`.

    rdzv.bare.hooks runs in the place of the command, which is possible only for Python source.
    """
    if not options.is_source or not is_recent(environ) or options.service:
        return ()
    hooks: list[str] = []
    if options.reports_steps:
        hooks += STEP_HOOKS
    # Drains and limits work with any program, so they alone are no reason to assume that PYTHON_EXEC is a Python.
    needs_python = options.rescue or options.start_method == "zygote"
    can_hook = needs_python or is_python(environ)
    if options.drains and can_hook and has_rdzv(environ):  # a loader's new Python is lent nothing
        hooks += DRAIN_HOOKS
    if options.counts_steps and can_hook and not can_rescue(options, environ):  # that has its own hook for updates
        hooks += COUNT_HOOKS + TRAINING_HOOKS
    if (options.counts_steps or options.reports_steps or options.step_pattern or options.rescue) and can_hook:
        hooks += SAVE_HOOKS
    if (options.counts_steps or options.hang_limits.exist) and can_hook:
        hooks += END_HOOKS
    if options.rehearse_resume and can_hook:
        hooks += REHEARSAL_HOOKS
    if can_seat_late(options, environ):
        hooks.append("start=rdzv.inprocess.before_loop:watch")
    return tuple(hooks)


def crash_hooks(options: Options, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the hooks with which a worker that has no others prints the stack of a crash."""
    can_hook = options.is_source and is_python(environ) and is_recent(environ)
    return ("crashes",) if can_hook and crashes.VARIABLE not in environ else ()


# What a worker that calls rdzv.rounds() imports. While a new one does so, the survivors wait.
IN_PROCESS = (
    "rdzv.declared",
    "rdzv.inprocess.rounds",
    "rdzv.inprocess.round_store",
    "rdzv.inprocess.group",
    "rdzv.inprocess.tracked_state",
    "rdzv.inprocess.repeat",
    "rdzv.inprocess.sharing",
    "rdzv.api.reporting",
)
# The variables that differ between the workers of a node, or between rounds.
VARIES = (
    *("RANK", "LOCAL_RANK", "WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE"),
    *("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS", _ERROR_FILE),
    *("RENDEZVOUSD_ROUND", "RENDEZVOUSD_ROUND_UID", "RENDEZVOUSD_STORE_GENERATION", PATH, RESCUE_SOCKET),
    *(RESCUE_JOB, RESCUE_SLOTS, RESCUE_RECORDS, RESCUE_MOVER),
)
# The nodes of a job begin to learn within this time for each node, because they may read from one file server.
STAGGER_S, STAGGER_MAX_S = 0.05, 20.0


def script_missing(options: Options) -> bool:
    """Return whether the script is missing on this host. Blocks."""
    return not options.no_python and not options.module and not os.path.exists(options.training_script)


def zygote_plan(options: Options, environ: Mapping[str, str]) -> ZygotePlan | None:
    """Return the plan for the zygote. None: workers are not forked."""
    if options.start_method != "zygote" or not is_recent(environ):
        return None
    in_process = options.recovery == "inprocess"
    as_deepspeed = options.replaces == "deepspeed"
    defaults = standing_defaults(environ, options.nproc_per_node, as_deepspeed=as_deepspeed)
    if as_deepspeed:  # this one is the same in all rounds
        defaults["LOCAL_SIZE"] = str(options.nproc_per_node)
    varies: tuple[str, ...] = (*VARIES, *(("CROSS_RANK", "CROSS_SIZE") if as_deepspeed else ()))
    if options.needs:
        varies += (_RANK0_HOST, *(hosts_variable(need.service) for need in options.needs))
    if options.virtual_local_rank:
        varies += tuple(sorted({"CUDA_VISIBLE_DEVICES", visibility_variable(environ)}))
    argv = worker_argv(options, environ, 0)
    env = {**credentials.without_token(environ), **defaults}
    options_need_torch = options.preload or options.learn_packages or options.rescue or in_process
    if not options_need_torch and uses_only_stdlib(options):
        # A fork of a zygote with torch would need a second of CPU time to exit.
        return ZygotePlan(worker_argv=argv, env=env, modules=("os",), reports=True, varies=varies)
    return ZygotePlan(
        worker_argv=argv,
        env=env,
        modules=("torch", *(IN_PROCESS if in_process and has_rdzv(environ) else ()), *options.preload),
        later=tuple(name for name in options.preload_later if name not in options.preload),
        reports=True,
        learns=options.learns_imports,
        vouched=options.learn_packages,
        stagger_s=random.uniform(0.0, min(STAGGER_MAX_S, STAGGER_S * (options.max_nodes - 1))),
        has_free_cpu=cpu_count() > options.nproc_per_node,
        varies=varies,
        # Most failures take one worker, and the others of the node stay.
        reserves=int(in_process),
        learned_reserves=1 if in_process else options.nproc_per_node,
    )


def standing_defaults(base: Mapping[str, str], slots: int, *, as_deepspeed: bool) -> dict[str, str]:
    """Return defaults for variables that the user has not set."""
    found = {_HANDLING: base.get(_HANDLING, "1")}
    # DeepSpeed's launcher sets no limit, and its optimizers for the CPU need their threads.
    if slots > 1 and not as_deepspeed and "OMP_NUM_THREADS" not in base:
        found["OMP_NUM_THREADS"] = "1"  # otherwise every worker starts as many threads as the host has CPUs
    return found


def torchruns_variables(assignment: Assignment, local_rank: int, *, role: str) -> dict[str, str]:
    """Return the variables that torchrun sets for each worker of a round."""
    return {
        "RANK": str(assignment.first_rank + local_rank),
        "LOCAL_RANK": str(local_rank),
        "WORLD_SIZE": str(assignment.world_size),
        "LOCAL_WORLD_SIZE": str(assignment.slots),
        "GROUP_RANK": str(assignment.group_rank),
        "GROUP_WORLD_SIZE": str(assignment.group_size),
        "ROLE_NAME": role,
        "ROLE_RANK": str(assignment.role_first_rank + local_rank),
        "ROLE_WORLD_SIZE": str(assignment.role_world_size),
        "MASTER_ADDR": assignment.master_addr,
        "MASTER_PORT": str(assignment.master_port),
        "TORCHELASTIC_RESTART_COUNT": str(assignment.restart_count),
        "TORCHELASTIC_MAX_RESTARTS": str(assignment.max_restarts),
        # The round's store usually exists before the workers start. Then rank 0 must not open another one.
        "TORCHELASTIC_USE_AGENT_STORE": str(not assignment.master_offer_id.endswith(UNSERVED)),
    }


def _deepspeeds_variables(assignment: Assignment) -> dict[str, str]:
    """Return the variables that DeepSpeed's launcher sets besides those of torchrun."""
    return {
        "LOCAL_SIZE": str(assignment.slots),
        "CROSS_RANK": str(assignment.group_rank),
        "CROSS_SIZE": str(assignment.group_size),
    }


def _virtual(base: Mapping[str, str], local_rank: int) -> dict[str, str]:
    """Return the one device that this worker sees, as device 0."""
    variable = visibility_variable(base)
    visible = base.get(variable)
    device = str(local_rank)
    if visible is not None:
        devices = visible.split(",")
        if local_rank >= len(devices):
            raise ValueError(f"{variable}={visible} has no device for local rank {local_rank}")
        device = devices[local_rank].strip()
    return {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": device, variable: device}


def _with_local_rank(arg: str, local_rank: int) -> str:
    return _LOCAL_RANK.sub(lambda found: found[0][1:] if found[1] else str(local_rank), arg)
