"""What `train.py` stands for on the pages that are not about training: it starts in milliseconds."""

from __future__ import annotations

import os

print(f"rank {os.environ['RANK']} of {os.environ['WORLD_SIZE']}")
