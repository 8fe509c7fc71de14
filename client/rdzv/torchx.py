"""A component for TorchX that runs a script under `rdzvrun`, like TorchX's own `dist.ddp` under `torchrun`.

    torchx run --scheduler=local_cwd "$(python -m rdzv.torchx):ddp" -j 2x2 --script train.py

TorchX loads a component from the path of its file, which `python -m rdzv.torchx` prints. See
docs/frameworks/other-frameworks.md.
"""

# TorchX reads the annotations of `ddp` itself: no `from __future__ import annotations`, and the names from `typing`.
import os
import shlex
from typing import Dict, List, Optional

from torchx import IMAGE, specs
from torchx.components.dist import get_role_name, parse_nnodes
from torchx.components.structured_arg import StructuredNameArgument

from rdzv.net.job_notes import new_job_token


def ddp(
    *script_args: str,
    script: str = "",
    m: str = "",
    image: str = IMAGE,
    name: str = "/",
    h: str = "",
    cpu: int = 2,
    gpu: int = 0,
    memMB: int = 1024,
    j: str = "1x2",
    env: Optional[Dict[str, str]] = None,
    max_restarts: int = 0,
    max_retries: int = 0,
    rdzv_endpoint: str = "",
    mounts: Optional[List[str]] = None,
) -> specs.AppDef:
    """Run a script on several nodes under rdzvrun.

    Args:
        script_args: arguments of the script
        script: script to run
        m: module to run, in place of a script
        image: image, for example of Docker
        name: [EXPERIMENT/][NAME] of the app (name of the script)
        h: named resource; it replaces cpu, gpu and memMB
        cpu: CPUs of each node
        gpu: GPUs of each node
        memMB: memory of each node in MB
        j: [MIN:]NODESxWORKERS, the number of nodes and of workers on each node
        env: variables for the nodes: NAME=VALUE,...
        max_restarts: worker failures that the job survives
        max_retries: how often the scheduler starts a lost node again
        rdzv_endpoint: HOST[:PORT],... of rendezvousd (the first node hosts it)
        mounts: mounts for the nodes: type=bind,src=PATH,dst=PATH[,readonly]
    """
    if bool(script) == bool(m):
        raise ValueError("give either --script or -m")
    named = StructuredNameArgument.parse_from(name, m=m or None, script=script or None)
    min_nodes, max_nodes, workers, nodes = parse_nnodes(j)
    command = ["rdzvrun", f"--nnodes={nodes}", f"--nproc-per-node={workers}", f"--max-restarts={max_restarts}"]
    where = f"--rdzv-endpoint={shlex.quote(rdzv_endpoint)}" if rdzv_endpoint else "" if max_nodes == 1 else _FIRST_NODE
    program = [script] if script else ["-m", m]
    line = f"{shlex.join(command)} --rdzv-id={specs.macros.app_id} {where} {shlex.join([*program, *script_args])}"
    token = new_job_token(os.environ, env or {}) if where == _FIRST_NODE else {}
    role = specs.Role(
        name=get_role_name(script or None, m or None),
        image=image,
        min_replicas=min_nodes,
        num_replicas=int(max_nodes),
        entrypoint="bash",
        args=["-c", line],
        env={"TORCHX_TRACKING_EXPERIMENT_NAME": named.experiment_name, **(env or {}), **token},
        port_map={"rendezvousd": 29400},
        resource=specs.resource(cpu=cpu, gpu=gpu, memMB=memMB, h=h or None),
        max_retries=max_retries,
        mounts=specs.parse_mounts(mounts) if mounts else [],
    )
    return specs.AppDef(name=named.run_name, roles=[role])


# TorchX puts in the name of the variable that has the first node's address. Some schedulers do not set it on this node
# itself. `$$` is a dollar sign for the shell.
_FIRST_NODE = f"--rdzv-endpoint=$${{{specs.macros.rank0_env}:-$(hostname)}}"


if __name__ == "__main__":
    print(__file__)
