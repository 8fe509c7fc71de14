"""The encoding of values between workers, and in the files of `state.save()`.

Those of all releases name `rdzv.inprocess.contents._tensor`, so this module and this function keep their names.
"""

from __future__ import annotations

from functools import partial

import torch

from rdzv.state import tensors, values


def _tensor(content: bytes, dtype: torch.dtype, shape: tuple[int, ...], device: str) -> torch.Tensor:
    return tensors.from_bytes(content, dtype, shape, device)


encode = partial(values.encode, rebuild=_tensor)
digest = partial(values.digest, rebuild=_tensor)
