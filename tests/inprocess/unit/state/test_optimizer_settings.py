"""A load leaves the settings of an optimizer their types."""

import torch

from rdzv.state import modules


def test_only_a_setting_that_was_a_tuple_becomes_one_again():
    groups = [{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], "betas": [0.5, 0.6]}]
    optimizer = torch.optim.Adam(groups)
    saved = optimizer.state_dict()
    saved["param_groups"][0]["betas"] = [0.1, 0.2]
    with modules.keeping_tuples([optimizer]):
        optimizer.load_state_dict(saved)
    assert [group["betas"] for group in optimizer.param_groups] == [(0.1, 0.2), [0.5, 0.6]]
