"""Stands in for Slurm's sbatch: runs a batch script at once, on the nodes that it asks for, and becomes it.

FAKE_SLURM_JOB is the job's id.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from pathlib import Path

NODES = ("node-a", "node-b")
# The endpoint is the first node's host. On one machine the other launchers would take it for their own.
COMMANDS = (["env"], ["env", "PET_HOST_DAEMON=never"])


def wants(script: Path) -> argparse.Namespace:
    """Return the options in the script. SystemExit for one that sbatch does not have."""
    return _parser().parse_args(re.findall(r"^#SBATCH (\S+)$", script.read_text(), re.MULTILINE))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for name in ("job-name", "time", "open-mode", "signal", "mem"):
        parser.add_argument(f"--{name}")
    for name in ("nodes", "ntasks-per-node", "gpus-per-node", "cpus-per-task"):
        parser.add_argument(f"--{name}", type=int)
    for name in ("no-kill", "requeue"):
        parser.add_argument(f"--{name}", action="store_true")
    return parser


def main() -> None:
    if sys.argv[1:] == ["--help"]:
        _parser().parse_args()
    script = Path(sys.argv[1])
    options = wants(script)
    nodes = NODES[: options.nodes]
    variables = {
        "SLURM_JOB_ID": os.environ.get("FAKE_SLURM_JOB", "4711"),
        "SLURM_JOB_NODELIST": ",".join(nodes),
        "SLURM_JOB_NUM_NODES": str(len(nodes)),
        "SLURM_NNODES": str(len(nodes)),
        "SLURM_CPUS_PER_TASK": str(options.cpus_per_task),
        "SLURM_NODEID": "0",
        "SLURM_PROCID": "0",
        "FAKE_SLURM_NODES": json.dumps(dict(zip(nodes, COMMANDS, strict=False))),
    }
    os.execvpe("bash", ["bash", str(script)], {**os.environ, **variables})


if __name__ == "__main__":
    main()
