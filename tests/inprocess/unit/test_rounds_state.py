"""`rdzv.State` and `world.step()`: who has the newest state, and what a broken step leaves behind."""

from __future__ import annotations

import gc
import weakref
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist

from rdzv.api.links.rounds_link import ROUND_UID
from rdzv.declared import State
from rdzv.inprocess.errors import RoundBroken, StateLostError
from rdzv.inprocess.group import Groups
from rdzv.inprocess.repeat import Step
from rdzv.inprocess.rounds import Loop, World
from rdzv.inprocess.sharing import Shared
from rdzv.inprocess.tracked_state import tracker_of
from tests.inprocess.unit.thread_ranks import Link, Threads


def trained(step: int, seed: int) -> State:
    """Return the state of a model that differs for each seed."""
    torch.manual_seed(seed)
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.rand(4, 8)).mean().backward()
    optimizer.step()
    return State(model=model, optimizer=optimizer, step=step, note=f"from {seed}")


def weights(state: State) -> list[float]:
    return [float(p.detach().sum()) for p in (state.model.weight, state.optimizer.state_dict()["state"][0]["exp_avg"])]


def test_the_greatest_step_of_a_survivor_reaches_all_that_are_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = Threads(5, monkeypatch)
    ranks = [trained(step, seed) for seed, step in enumerate((6, 7, 7, 5, 7))]
    before = [weights(state) for state in ranks]
    found = threads.run([(state, rank != 3) for rank, state in enumerate(ranks)])
    assert set(found) == {Shared(newcomers=(3,), survivors=(0, 1, 2, 4), committed=7)}
    assert [(state.step, state.note) for state in ranks] == [
        (7, "from 1"),
        (7, "from 1"),
        (7, "from 2"),  # it is not behind
        (7, "from 2"),  # its own checkpoint was older, and two workers send at the same time
        (7, "from 4"),
    ]
    assert [weights(state) for state in ranks] == [before[source] for source in (1, 1, 2, 2, 4)]


def test_a_newer_checkpoint_counts_more_than_a_survivor(monkeypatch: pytest.MonkeyPatch) -> None:
    """The survivor was cut off, and the workers that trained without it have died."""
    threads = Threads(3, monkeypatch)
    ranks = [trained(step, seed) for seed, step in enumerate((3, 9, 9))]
    found = threads.run([(state, rank == 0) for rank, state in enumerate(ranks)])
    assert set(found) == {Shared(newcomers=(1, 2), survivors=(0,), committed=9)}
    assert [state.note for state in ranks] == ["from 1"] * 3


def test_a_newcomer_at_the_same_step_has_another_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its own parameters are random. This also holds if its first round broke before it received anything."""
    threads = Threads(2, monkeypatch)
    ranks = [trained(0, seed) for seed in range(2)]
    expected = weights(ranks[1])
    threads.run([(ranks[0], False), (ranks[1], True)])
    assert [weights(state) for state in ranks] == [expected, expected]


def test_the_state_is_sent_without_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch does not install it."""
    monkeypatch.setattr(torch.Tensor, "numpy", None)
    ranks = [trained(0, seed) for seed in range(2)]
    Threads(2, monkeypatch).run([(ranks[0], True), (ranks[1], False)])
    assert weights(ranks[1]) == weights(ranks[0])


def test_a_new_optimizer_gets_tensors_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has no state yet, so the newcomer has fewer tensors than the survivor, and some of the same shape."""
    threads = Threads(2, monkeypatch)
    old, model = trained(5, 0), torch.nn.Linear(8, 8)
    survivor = State(optimizer=old.optimizer, model=old.model, step=5)
    newcomer = State(optimizer=torch.optim.AdamW(model.parameters()), model=model, step=0)
    threads.run([(survivor, True), (newcomer, False)])
    assert weights(newcomer) == weights(survivor)


def test_objects_with_a_state_must_have_names() -> None:
    """In a list, other workers would receive copies of them, which their scripts do not use."""
    model = torch.nn.Linear(2, 2)
    with pytest.raises(TypeError, match=r"state\.models has objects"):
        tracker_of(State(models={"one": [model]}))
    tracker_of(State(models=torch.nn.ModuleList([model]), best=[model.state_dict()]))


def test_a_half_changed_state_is_replaced_and_never_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = Threads(2, monkeypatch)
    broken, whole = trained(9, 0), trained(3, 1)
    tracker_of(broken).guard.is_whole = False
    threads.run([(broken, True), (whole, True)])
    assert (broken.step, weights(broken), tracker_of(broken).guard.is_whole) == (3, weights(whole), True)
    tracker_of(broken).guard.is_whole = tracker_of(whole).guard.is_whole = False
    with pytest.raises(StateLostError, match="go on from a checkpoint"):
        threads.run([(broken, True), (whole, True)])


class Model(torch.nn.Module):  # type: ignore[misc]  # torch is not typed here
    def __init__(self) -> None:
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(4)

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        return self.norm(batch)


def step(state: State) -> Step:
    return Step(state, lambda: None, lambda error: error)


def test_a_step_that_breaks_before_its_optimizer_leaves_no_trace() -> None:
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    state = State(model=model, optimizer=optimizer, scheduler=scheduler, step=3)

    def train(*, breaks: bool) -> None:
        with step(state):
            loss = model(torch.rand(8, 4)).square().mean()
            loss.backward()
            if breaks:
                raise RuntimeError
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    torch.manual_seed(1)
    train(breaks=False)
    mean = model.norm.running_mean.clone()
    torch.manual_seed(1)
    model.norm.reset_running_stats()
    with pytest.raises(RuntimeError):
        train(breaks=True)
    assert (state.step, scheduler.last_epoch, model.norm.weight.grad) == (4, 1, None)
    train(breaks=False)
    assert torch.equal(model.norm.running_mean, mean), "the same random batch, once"


def test_a_step_that_breaks_needs_no_garbage_collection() -> None:
    """The frames of the step refer to its activations, and to the process group."""
    made: list[weakref.ref[torch.Tensor]] = []

    def train() -> None:
        activation = torch.ones(1)
        made.append(weakref.ref(activation))
        raise RuntimeError

    gc.disable()
    try:
        with suppress(InterruptedError), Step(State(), lambda: None, lambda error: InterruptedError()):
            train()
        assert made[0]() is None
    finally:
        gc.enable()


def test_a_step_that_breaks_puts_back_plain_values() -> None:
    losses: list[torch.Tensor] = []
    state = State(samples=0, losses=losses, best={}, average=torch.zeros(2), last=None)

    def train(*, breaks: bool) -> None:
        with step(state):
            loss = torch.ones(1, requires_grad=True).sum()
            state.samples += 8
            losses.append(loss)  # the script has its own name for this list
            state.best["loss"], state.last = loss, loss
            state.average += 1
            if breaks:
                raise RuntimeError

    train(breaks=False)
    with pytest.raises(RuntimeError):
        train(breaks=True)
    train(breaks=False)
    assert (state.step, state.samples, len(losses), state.average.tolist()) == (2, 16, 2, [2.0, 2.0])
    assert state.losses is losses


def test_a_step_that_breaks_after_its_optimizers_counts() -> None:
    models = [torch.nn.Linear(2, 2) for _ in range(2)]
    one, two = (torch.optim.SGD(model.parameters(), lr=0.1) for model in models)
    state = State(one=one, step=0)
    state.two = two

    def train(*optimizers: torch.optim.Optimizer) -> None:
        with step(state):
            for optimizer in optimizers:
                optimizer.step()
            raise RuntimeError

    with pytest.raises(RuntimeError):
        train(one, two)
    assert (state.step, tracker_of(state).guard.is_whole) == (1, True)
    with pytest.raises(RuntimeError):
        train(one)
    assert (state.step, tracker_of(state).guard.is_whole) == (1, False), "only one of two optimizers"


class SAM(torch.optim.SGD):  # type: ignore[misc]  # torch is not typed here
    """Changes the parameters before it computes their gradients, like sharpness-aware minimisation."""

    def step(self, closure: Any = None) -> None:
        with torch.no_grad():
            self.param_groups[0]["params"][0].add_(1)
        closure()


@pytest.mark.parametrize(("kind", "is_whole"), [(torch.optim.SGD, True), (SAM, False)])
def test_a_step_can_break_while_its_optimizer_computes_the_loss(
    kind: type[torch.optim.Optimizer], is_whole: bool
) -> None:
    """The collectives are in the closure then."""

    def breaks() -> None:
        raise RuntimeError

    state = State(optimizer=kind(torch.nn.Linear(2, 2).parameters(), lr=0.1))
    with step(state):
        state.optimizer.step(lambda: None)
    with pytest.raises(RuntimeError), step(state):
        state.optimizer.step(breaks)
    with pytest.raises(RuntimeError), step(state):
        state.optimizer.step(closure=breaks)
    assert (state.step, tracker_of(state).guard.is_whole) == (1, is_whole)


class Average(torch.nn.Module):  # type: ignore[misc]  # torch is not typed here
    mean: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(1))
        self.register_buffer("last", None)

    def forward(self) -> None:
        self.mean, self.last = self.mean + 1, torch.ones(1)
        raise RuntimeError


def test_a_step_that_breaks_puts_back_buffers_that_were_assigned() -> None:
    model = torch.nn.ModuleList([Average()])
    with pytest.raises(RuntimeError), step(State(model=model)):
        model[0]()
    assert (model[0].mean, model[0].last) == (torch.zeros(1), None)


def test_a_model_that_was_frozen_or_evaluated_when_the_round_broke_is_trained_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    model[0].bias.requires_grad_(False)
    model[1].eval()
    state = State(model=model)
    with step(state):
        pass
    model.eval().requires_grad_(False)
    Threads(1, monkeypatch).run([(state, True)])
    assert [it.requires_grad for it in model.parameters()] == [True, False, True, True]
    assert [it.training for it in model.modules()] == [True, True, False]


def test_a_step_that_breaks_puts_back_the_learning_rate_and_the_scaler() -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaler = torch.amp.GradScaler("cpu")
    state = State(model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler, seen=torch.zeros(1).expand(3))
    optimizer.step()
    for breaks in (True, False):
        with suppress(RuntimeError), step(state):
            scheduler.step()
            scaler.scale(model(torch.ones(1, 2)).sum()).backward()
            scaler.unscale_(optimizer)
            if breaks:
                raise RuntimeError
            scaler.step(optimizer)
            scaler.update()
    assert (state.step, optimizer.param_groups[0]["lr"], scheduler.last_epoch) == (1, 0.5, 1)


def test_load_refuses_what_it_cannot_fill() -> None:
    groups, options = Groups(), {"rank": 0, "world_size": 1, "store": dist.HashStore()}
    groups.form("gloo", options, None)
    state = State()
    try:
        with pytest.raises(TypeError, match=r"set state\.epoch instead"):
            state.load(epoch=3)
        state.load(model=torch.nn.Linear(2, 2))
        with pytest.raises(RuntimeError, match="give it all values at once"):
            state.load(critic=torch.nn.Linear(2, 2))
    finally:
        groups.destroy(1)


def test_a_group_that_the_script_has_destroyed_is_kept_while_something_uses_it() -> None:
    """Otherwise its last owner could be a DDP wrapper, and the destructor could wait for the GIL for ever."""
    groups = Groups()
    groups.form("gloo", {"rank": 0, "world_size": 1, "store": dist.HashStore()}, None)
    wrapper = dist.group.WORLD
    dist.destroy_process_group()
    groups.destroy(1)
    assert [used.groups for used in groups._earlier] == [[wrapper]]


class BrokenStore(dist.Store):  # type: ignore[misc]  # torch is not typed here
    """Fails like the store of a round that ends while its group forms."""

    def set(self, key: str, value: str) -> None:
        raise RuntimeError("over")


def test_a_group_that_breaks_while_it_forms_does_not_change_the_name_of_the_next() -> None:
    """Workers meet under this name, and a new process begins with the first one."""
    groups, options = Groups(), {"rank": 0, "timeout": timedelta(seconds=5)}
    with pytest.raises(RuntimeError):
        groups.form("gloo", {"store": BrokenStore(), "world_size": 2, **options}, None)
    groups.form("gloo", {"store": dist.HashStore(), "world_size": 1, **options}, None)
    assert dist.group.WORLD.group_name == "0"
    groups.destroy(1)


def test_a_worker_that_has_finished_does_not_fail_if_the_store_has_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    class Gone:
        def add(self, key: str, amount: int) -> int:
            raise RuntimeError

    monkeypatch.setenv(ROUND_UID, "r1")
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "True")
    loop = Loop()
    loop.store = Gone()
    assert World(loop, None).done()


def test_exceptions_that_refer_to_each_other_are_no_break() -> None:
    one, other = ValueError("one"), ValueError("other")
    one.__cause__, other.__context__ = other, one
    loop = Loop(lambda *_: Link())  # type: ignore[arg-type]
    assert loop.as_break(one) is one


@pytest.mark.parametrize("has_finished_peer", [False, True])
def test_a_failed_collective_without_a_death_ends_the_round_and_not_the_worker(has_finished_peer: bool) -> None:
    """If one worker hangs, the collectives of all others time out together, and the state must not be lost."""
    link = Link()
    link.has_finished_peer = has_finished_peer
    error = RuntimeError("[gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 5000ms for recv operation")
    found = Loop(lambda *_: link).as_break(error)  # type: ignore[arg-type]
    assert isinstance(found, RuntimeError if has_finished_peer else RoundBroken)
    assert link.failures == ([] if has_finished_peer else [f"RuntimeError: {error}\n"])


def test_only_the_first_process_group_of_a_turn_goes_on_in_the_next_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """New workers begin with it."""
    monkeypatch.setattr(World, "_form", lambda *_: None)
    link = Link()
    world = World(Loop(lambda *_: link), None)  # type: ignore[arg-type]
    trained: list[int] = []
    evaluated: list[int] = []
    while len(trained) < 4:
        with world.process_group():
            trained.append(link.round)
            if len(trained) == 2:
                link.broken.set()
                world.check()
        with world.process_group():
            if link.broken.is_set():
                dist.barrier()  # there is no group
            evaluated.append(link.round)
    assert (trained, evaluated) == ([1, 1, 2, 2], [1, 2, 2])


def test_a_script_that_catches_the_errors_of_its_steps_still_leaves_its_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "_form", lambda *_: None)
    link, state = Link(), State()
    world = World(Loop(lambda *_: link), state)  # type: ignore[arg-type]
    errors: list[RuntimeError] = []
    with world.process_group():
        while not errors:
            try:
                with world.step(state):
                    link.broken.set()
                    world.check()
            except RuntimeError as error:
                errors.append(error)
    assert not errors
