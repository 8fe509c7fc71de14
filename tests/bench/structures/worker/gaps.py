"""Let short gaps stand for those of five minutes, and mark the steps in them."""

import sys
import time
from collections import deque

import torch

from rdzv.rescue.worker.budget import meter, spent
from rdzv.rescue.worker.guards import replicas
from tests.bench.structures.worker import marks
from tests.support.e2e.workers.gaps import save_one_step_in


def prepare(cell, model):
    """Call this when the driver's framework is imported."""
    save_one_step_in(cell.gap)
    replicas.COMPARED_STEPS = cell.gap
    meter.AUDIT_MIN_S = spent.PAUSE_S
    _leave_out_walks(cell, model)
    _free_graphs_in_backward()
    adam = sys.modules["torch.optim.adam"]
    update = adam.adam

    def mark_and_update(*args, **named):
        marks.mark("unsaved" if meter.present.is_resting else "watched", time.monotonic())
        return update(*args, **named)

    adam.adam = mark_and_update


def _free_graphs_in_backward():
    """Freeing the graph of a step takes milliseconds, wherever its last loss is dropped."""
    backward = torch.autograd._engine_run_backward
    graphs = deque(maxlen=3)

    def keep_graph(losses, *args, **named):
        with marks.own("backward"):
            graphs.append(losses[0].grad_fn)
            return backward(losses, *args, **named)

    torch.autograd._engine_run_backward = keep_graph


def _leave_out_walks(cell, model):
    """The frameworks' walks over all tensors vary by more than an unsaved step costs."""
    ddp = torch.nn.parallel.DistributedDataParallel
    walks = [(torch.optim.Optimizer, "zero_grad"), (torch.nn.Module, "zero_grad"), (torch.nn.utils, "clip_grad_norm_")]
    walks += [(ddp, "_pre_forward"), (ddp, "_post_forward")]
    if cell.driver == "trainer":
        walks += [(ddp, "train"), (type(model), "train")]
        walks.append((sys.modules["transformers"].Trainer, "floating_point_ops"))
    for owner, name in walks:
        marks.count_as_own(owner, name, name)
