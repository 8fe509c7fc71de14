"""Stands in for Slurm's scontrol, as batch scripts use it: prints the nodes of a list, and requeues a job.

All nodes are this machine. $FAKE_SLURM_QUEUE gets a line for each job that goes back into the queue.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path


def main() -> None:
    match sys.argv[1:]:
        case ["show", "hostnames", names]:
            print("\n".join("localhost" for _ in names.split(",")))
        case ["requeue", job]:
            with Path(os.environ["FAKE_SLURM_QUEUE"]).open("a") as queue:
                queue.write(f"{job}\n")
        case other:
            sys.exit(f"scontrol: invalid: {other}")


if __name__ == "__main__":
    main()
