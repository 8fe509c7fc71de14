"""Run a training script on the nodes of a Ray cluster, with one `rdzvrun` on each.

    python examples/frameworks/on_ray.py --nodes=2 --gpus=8 train.py

The launcher on the first node hosts the daemon, which only nodes with the job's token can join. If another node is
lost, Ray starts its launcher again elsewhere.
"""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess

import ray
from ray.util.placement_group import placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy


@ray.remote
def meeting() -> tuple[str, dict[str, str]]:
    """Return the address of the node where this runs, and a token for the job unless the node has one."""
    address = str(ray.util.get_node_ip_address())
    if os.environ.get("RENDEZVOUSD_TOKEN", "").strip() or os.environ.get("RENDEZVOUSD_TOKEN_FILE"):
        return address, {}
    # With this prefix, the launcher passes the token to its user's rdzvctl on the same node.
    return address, {"RENDEZVOUSD_TOKEN": f"rdzv-job-{secrets.token_hex(16)}"}


@ray.remote(max_retries=3)
def run_node(command: list[str], token: dict[str, str]) -> None:
    """Run the launcher of one node. Raises CalledProcessError if the job fails."""
    subprocess.run(command, check=True, env=os.environ | token)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--nodes", type=int, default=1, help="nodes (1)")
    parser.add_argument("--gpus", type=int, default=0, help="GPUs and workers of each node (0: one worker on a CPU)")
    parser.add_argument("script", nargs=argparse.REMAINDER, help="the script and its arguments")
    options = parser.parse_args()

    ray.init()
    needs = {"CPU": 1, "GPU": options.gpus}
    group = placement_group([needs] * options.nodes, strategy="SPREAD")
    places = [
        PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=rank) for rank in range(options.nodes)
    ]
    first, token = ray.get(meeting.options(num_cpus=1, scheduling_strategy=places[0]).remote())
    common = [f"--nnodes={options.nodes}", f"--nproc-per-node={options.gpus or 1}", "--max-restarts=3"]
    where = [f"--rdzv-endpoint={first}", f"--rdzv-id=ray-{ray.get_runtime_context().get_job_id()}"]
    ray.get(
        [
            run_node.options(num_cpus=1, num_gpus=options.gpus, scheduling_strategy=place).remote(
                ["rdzvrun", *common, *where, f"--node-rank={rank}", *options.script], token
            )
            for rank, place in enumerate(places)
        ]
    )


if __name__ == "__main__":
    main()
