"""Runs torchtitan's `train` module on the CPU."""

import runpy
from pathlib import Path

import torchtitan.models.llama3
import torchtitan.train

runpy.run_path(str(Path(__file__).parents[2] / "support/e2e/workers/titan_on_cpu.py"))["use_cpu"]()
torchtitan.train.main(torchtitan.train.Trainer)
