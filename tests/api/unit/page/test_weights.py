"""The rare look for NaN."""

from types import SimpleNamespace

import pytest
import torch

from rdzv.page import weights
from rdzv.page.layout import BYTES, Word


def has_nan(*values):
    words = memoryview(bytearray(BYTES)).cast("q")
    weights.Watch(words).look(SimpleNamespace(param_groups=[{"params": [torch.nn.Parameter(it) for it in values]}]))
    return bool(words[Word.HAS_NAN])


@pytest.mark.parametrize("shape", [(), (3,), (10_000,), (3, 5000), (200, 200)])
def test_nan_is_found_in_any_shape(shape):
    assert has_nan(torch.full(shape, torch.nan))
    assert not has_nan(torch.full(shape, -torch.inf)), "a mask may have that"


def test_weights_without_values_are_passed_over():
    freed = torch.ones(100)
    freed.untyped_storage().resize_(0)
    assert has_nan(torch.full((2,), torch.nan), torch.empty(0), torch.ones(2, device="meta"), freed)
