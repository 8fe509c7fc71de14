"""An `rdzv.State` only holds its values, until a call needs its tracker."""

import pickle

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import rdzv
from rdzv.state.declared_values import per_rank_of
from tests.inprocess.unit.trainings import with_torchdata

pytestmark = with_torchdata


class Split(torch.optim.SGD):
    def consolidate_state_dict(self):
        """As in ZeroRedundancyOptimizer."""


def test_a_state_takes_any_value_and_changes_none(tmp_path):
    model, loader, scaler = torch.nn.Linear(1, 1), StatefulDataLoader(range(3)), torch.amp.GradScaler("cpu")
    optimizer = Split(model.parameters())
    state = rdzv.State(loader=loader, scaler=scaler, optimizer=optimizer, models=[model], head=rdzv.PerRank(model))
    assert [i for _ in rdzv.epochs(state, range(1)) for i, _ in rdzv.batches(state, loader)] == [0, 1, 2]
    rdzv.rescue_point(tmp_path / "state.pt", state)
    with pytest.raises(TypeError, match=r"state\.optimizer belongs to one process group"):
        state.save(tmp_path / "state.pt")
    assert (type(loader), "update" in vars(scaler)) == (StatefulDataLoader, False)
    assert not optimizer._optimizer_step_pre_hooks


def test_a_declaration_outlasts_its_first_value():
    state = rdzv.State(seen=rdzv.PerRank(0, resize=max), gone=rdzv.PerRank(0), best=1.0)
    state.seen += 1
    state.late = rdzv.PerRank([])
    del state.gone
    assert (vars(state)["seen"], per_rank_of(state)) == (1, {"seen": max, "late": None})


def test_the_names_of_release_0_5_are_the_same_classes():
    assert pickle.loads(b"crdzv.inprocess.own\nPerRank\n.") is rdzv.PerRank
    assert pickle.loads(b"crdzv.inprocess.state\nState\n.") is rdzv.State


def test_each_save_has_the_position_of_a_loader_that_began_before_the_first(tmp_path):
    def made():
        return rdzv.State(loader=StatefulDataLoader(range(3)), optimizer=torch.optim.SGD([torch.zeros(1)]))

    state = made()
    for _ in range(2):
        for _ in state.loader:
            state.optimizer.step()
            state.step += 1
            state.save(tmp_path / str(state.step))
    for step, rest in ((1, [1, 2]), (5, [2])):
        resumed = made()
        assert (resumed.restore(tmp_path / str(step)), list(map(int, resumed.loader))) == (step, rest)
