"""The script for Trainer with a sharded model."""

import warnings

from tests.support.e2e.workers import sharding_on_cpu
from tests.support.e2e.workers.rescued import with_trainer
from tests.support.e2e.workers.rescued.shard_faults import faults_in_shards

warnings.simplefilter("ignore")  # DeepSpeed prints some in each step


def train(case):
    with faults_in_shards(case):
        return with_trainer.train(
            case, **sharding_on_cpu.arguments(case["sharding"], case["precision"], is_gathered=case["best"])
        )
