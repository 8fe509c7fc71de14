"""Runs TRL's SFT script with the mishaps of a month. With a shared output folder, it takes its newest checkpoint."""

import os
import runpy
import sys

import mishaps
from transformers.trainer_utils import get_last_checkpoint
from trl import SFTTrainer

if checkpoint := get_last_checkpoint(os.environ["MONTH_SHARED"]):
    sys.argv.append(f"--resume_from_checkpoint={checkpoint}")
SFTTrainer.compute_loss = mishaps.preceding(SFTTrainer.compute_loss)
runpy.run_module("trl.scripts.sft", run_name="__main__")
