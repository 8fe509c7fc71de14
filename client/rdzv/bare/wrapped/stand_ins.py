"""The functions that take the place of torch's and DeepSpeed's launcher. Their own parsers read their options."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from .launch import launch
from .variables import ASKED_NODES

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable
    from types import ModuleType


def torch_run(module: ModuleType, settings: str, args: Namespace) -> None:
    """Stand in for `torch.distributed.run.run`. Raises an exception if the job fails, as that does."""
    # Tools add their own options to `args`, so only the parser shows which ones are torch's.
    actions = [action for action in module.get_args_parser()._actions if action.option_strings]
    defaults = {action.dest: action.default for action in actions if hasattr(args, action.dest)}
    values = {dest: getattr(args, dest) for dest in (*defaults, "use_env") if hasattr(args, dest)}
    request = {"launcher": "torch", "values": values, "defaults": defaults}
    pid, code = launch(settings, request, [args.training_script, *args.training_script_args], os.environ)
    if code:
        raise _failure(str(args.training_script), pid, code)


def _failure(script: str, pid: int, code: int) -> BaseException:
    """Return an error that callers catch like torch's. Uncaught, it exits with the launcher's code. It then prints no
    traceback, which would hide the root cause."""
    errors = __import__("torch.distributed.elastic.multiprocessing.errors", fromlist=["ChildFailedError"])
    kind: Any = type("ChildFailedError", (errors.ChildFailedError, SystemExit), {})
    error: SystemExit = kind(script, {0: errors.ProcessFailure(local_rank=0, pid=pid, exitcode=code, error_file="")})
    error.code = code
    return error


def note_machines(stock: Callable[[Namespace], None], args: Namespace) -> None:
    """Run Accelerate's `deepspeed_launcher`, which does not always pass --num_machines on."""
    if (getattr(args, "num_machines", None) or 1) > 1:
        os.environ[ASKED_NODES] = f"{args.num_machines} "  # see `added` for the space
    stock(args)


def deepspeed_main(module: ModuleType, settings: str) -> None:
    """Stand in for `deepspeed.launcher.launch.main`, the launcher of one node. Raises SystemExit if the job fails."""
    import base64
    import json

    values = vars(module.parse_args())
    script = [values.pop("training_script"), *values.pop("training_script_args")]
    devices = list(json.loads(base64.urlsafe_b64decode(values.pop("world_info"))).values())
    ours, environ = devices[values["node_rank"]], dict(os.environ)
    accelerator = module.get_accelerator() if hasattr(module, "get_accelerator") else None
    if accelerator is not None and hasattr(accelerator, "set_visible_devices_envs"):
        accelerator.set_visible_devices_envs(environ, ours)
    else:  # older versions know only this variable
        environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, ours))
    values.update(nnodes=len(devices), nproc_per_node=len(ours))
    _, code = launch(settings, {"launcher": "deepspeed", "values": values, "defaults": {}}, script, environ)
    if code:
        raise SystemExit(code)
