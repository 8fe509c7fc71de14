"""Name the saved tensors as `state_dict()` would, without calling it. Its hooks may have collectives."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor
from torch.nn import DataParallel, Module
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import torch_private
from rdzv.rescue.storage.core.manifest import Optimized
from rdzv.rescue.worker.tensor_keys import Key


def entries_of(module: Module, prefix: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the weights and the persistent buffers of a model, as if it had no wrappers."""
    for name, weight in module.named_parameters(recurse=False, remove_duplicate=False):
        yield prefix + name, weight
    for buffers, name, is_persistent in torch_private.buffer_places(module):
        if is_persistent and buffers[name] is not None:
            yield prefix + name, buffers[name]
    for name, child in torch_private.children_of(module).items():
        yield from entries_of(child, prefix if _is_wrapped(module, name) else f"{prefix}{name}.")


def config_of(model: Module) -> str:
    """Return the `config.json` of a model of Transformers, as its `save_pretrained()` would write it. Empty: none."""
    base = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ())
    while not isinstance(model, base):
        wrapped = [child for name, child in torch_private.children_of(model).items() if _is_wrapped(model, name)]
        if not wrapped:
            return ""
        model = wrapped[0]
    config = json.loads(vars(model)["config"].to_json_string())
    config["architectures"] = [type(model).__name__.removeprefix("FSDP")]
    return json.dumps(config, indent=2) + "\n"


def _is_wrapped(parent: Module, name: str) -> bool:
    return name in torch_private.WRAPPED_CHILDREN or isinstance(parent, DistributedDataParallel | DataParallel)


def groups_of(optimizer: Any, large: Mapping[Key, Tensor]) -> list[list[Optimized]]:
    def described(weight: Tensor) -> Optimized:
        state = optimizer.state.get(weight, {})
        found = {str(key): names[id(value)] for key, value in state.items() if id(value) in names}
        return Optimized(names.get(id(weight), ""), found)

    names = {id(tensor): name for (name, _), tensor in large.items()}
    return [list(map(described, group["params"])) for group in optimizer.param_groups]
