"""Runs torchtitan on the CPU, with the mishaps of a month."""

import runpy
from pathlib import Path

import mishaps
from torchtitan.train import Trainer

Trainer.forward_backward_step = mishaps.preceding(Trainer.forward_backward_step)
runpy.run_path(str(Path(__file__).with_name("torchtitan_on_cpu.py")))
