"""Runs torchtitan on the CPU, with the mishaps of a month."""

import dataclasses
import runpy
from pathlib import Path

import mishaps
from torchtitan.models.llama3 import llama3_args
from torchtitan.train import Trainer

# All hosts share the cores of one machine, which even the debug model would fill.
llama3_args["debugmodel"] = dataclasses.replace(llama3_args["debugmodel"], dim=64, n_layers=2, n_heads=4)
Trainer.forward_backward_step = mishaps.preceding(Trainer.forward_backward_step)
runpy.run_path(str(Path(__file__).with_name("torchtitan_on_cpu.py")))
