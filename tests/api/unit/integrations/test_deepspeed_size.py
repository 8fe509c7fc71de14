"""A trainer with DeepSpeed asks for its present size, because its checkpoint loads at no other."""

from __future__ import annotations

from types import SimpleNamespace as Of

import pytest

from rdzv.integrations.global_batch import Batch, WorldSizeError, kept, world_sizes


def of_transformers(config):
    import transformers

    from rdzv.integrations.transformers.batch import fixed_in

    trainer = object.__new__(transformers.Trainer)
    trainer.args, trainer.is_deepspeed_enabled = Of(auto_find_batch_size=False, n_gpu=1), True
    trainer.model = Of(modules=list)
    trainer.accelerator = Of(state=Of(deepspeed_plugin=Of(deepspeed_config=config)))
    return fixed_in(trainer)


def of_lightning(config):
    pytest.importorskip("pytorch_lightning")  # the integration takes the package that is loaded
    from rdzv.integrations.lightning.batch import FitBatch

    strategy = Of(strategy_name="deepspeed", config=config, handles_gradient_accumulation=True)
    trainer = Of(strategy=strategy, callbacks=[], lightning_module=Of(automatic_optimization=True, modules=list))
    return FitBatch._what_is_fixed(Of(_trainer=trainer), iter(()), is_known=False)


@pytest.mark.slow
@pytest.mark.parametrize("fixed", [of_transformers, of_lightning])
def test_deepspeed_keeps_its_size_unless_its_checkpoint_is_universal(fixed):
    before = Batch(workers=4, per_worker=8, asked=1, accumulated=1)
    adapted = Batch(workers=2, per_worker=16, asked=1, accumulated=1)
    assert world_sizes(before, fixed({})) == (4, 4)
    with pytest.raises(WorldSizeError, match="DeepSpeed loads"):
        kept(before, adapted, fixed({}))
    assert kept(before, adapted, fixed({"checkpoint": {"load_universal": True}})) == adapted
