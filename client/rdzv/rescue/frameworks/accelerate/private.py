"""The private names of Accelerate that this folder reads. It replaces none."""

from __future__ import annotations

from rdzv.integrations.private_names import PrivateNames

_LISTS = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects", "_save_model_state_pre_hook")

NAMES = PrivateNames(tested=("1.7", "1.16"), replaced=(), read=tuple(f"accelerator.{it}" for it in _LISTS))
