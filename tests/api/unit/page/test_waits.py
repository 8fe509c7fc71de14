"""The hooks of an update never wait for a GPU, and still know the optimizer's true step."""

import sys
import threading
from types import SimpleNamespace

import pytest
import torch

from rdzv.node.launcher.watch.pages import Pages
from rdzv.page import counting, mine, optimizers, weights
from rdzv.page.layout import PATH, Word


@pytest.fixture
def pages(monkeypatch):
    made = Pages()
    monkeypatch.setenv(PATH, made.open("r1", 1)[0])
    monkeypatch.setattr(counting, "_counters", [])
    mine.forget()
    yield made
    optimizers.COUNTS.pending.clear()
    made.close()
    mine.forget()


class Gpu:
    """Stands for torch.cuda, and for its stream. Queued work is done when the test says so."""

    def __init__(self):
        self.is_capturing = False
        self.queued = self.done = self.waits = 0

    def is_initialized(self):
        return True

    def is_current_stream_capturing(self):
        return self.is_capturing

    def current_stream(self, _device):
        return self

    def record_event(self):
        self.queued = place = self.queued + 1

        def query():
            assert not self.is_capturing
            return self.done >= place

        return SimpleNamespace(query=query, synchronize=self.wait)

    def wait(self):
        self.waits += 1
        self.catch_up()

    def catch_up(self):
        self.done = self.queued


class OnGpu(SimpleNamespace):
    """A number that can be read only through a copy."""

    is_cuda, device = True, 0

    def to(self, _device, *, non_blocking):
        assert non_blocking
        return self.value

    def isnan(self):
        return self

    def any(self):
        return self


class Fused:
    def __init__(self, *, is_scaled):
        self.weight = torch.nn.Parameter(torch.ones(2))
        self.param_groups, self.state = [{"params": [self.weight]}], {self.weight: {"step": OnGpu(value=0)}}
        if is_scaled:
            self.found_inf = None

    def step(self, *, is_skipped=False):
        self.state[self.weight]["step"].value += not is_skipped
        counting.count_step(self)


@pytest.fixture
def gpu(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.cuda", made := Gpu())
    return made


def test_the_count_of_a_fused_optimizer_arrives_in_a_later_step(pages, gpu):
    optimizer = Fused(is_scaled=False)
    optimizer.state[optimizer.weight]["step"].value = 100
    for _ in range(9):
        optimizer.step()
    assert pages.progress().own_step is None
    gpu.catch_up()
    optimizer.step()
    assert (pages.progress().own_step, gpu.queued, gpu.waits) == (110, 1, 0)


def test_only_the_training_thread_waits_for_the_count_at_a_save(pages, gpu):
    optimizer = Fused(is_scaled=True)
    for number in range(1, 11):
        gpu.catch_up()
        optimizer.step(is_skipped=number in (1, 6, 10))
    (other := threading.Thread(target=optimizers.COUNTS.finish)).start()
    other.join()
    assert (pages.progress().own_step, gpu.waits) == (8, 0)
    optimizers.COUNTS.finish()
    assert (pages.progress().own_step, gpu.waits) == (7, 1)


@pytest.mark.parametrize("is_fused", [True, False])
def test_updates_that_a_real_scaler_skips_are_no_steps_of_the_training(pages, is_fused):
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer, scaler = torch.optim.AdamW([weight], fused=is_fused), torch.amp.GradScaler("cpu")
    optimizer.register_step_post_hook(lambda stepped, *_: counting.count_step(stepped))
    for number in range(40):
        optimizer.zero_grad()
        scaler.scale(weight.sum() * (torch.inf if number in (0, 20, 39) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert pages.progress().own_step == int(optimizer.state[weight]["step"]) == 37


def test_the_first_look_is_at_the_first_update_of_each_optimizer_and_raises_no_alert(pages, gpu, monkeypatch):
    monkeypatch.setattr(weights, "_sample", lambda _: OnGpu(value=True))
    monkeypatch.setattr(counting, "LOOK_NS", 10**18)
    first, second = Fused(is_scaled=False), Fused(is_scaled=False)
    first.step()
    assert gpu.queued == 1
    second.step()
    assert gpu.queued == 2
    gpu.catch_up()
    first.step()
    assert (gpu.queued, pages.of_workers[0].words[Word.HAS_NAN]) == (2, 0)


def test_a_look_arrives_at_the_next_update_that_is_not_captured(pages, gpu, monkeypatch):
    monkeypatch.setattr(weights, "_sample", lambda _: OnGpu(value=True))
    monkeypatch.setattr(counting, "LOOK_NS", 0)
    optimizer, words = Fused(is_scaled=False), pages.of_workers[0].words
    optimizer.step()
    gpu.catch_up()
    gpu.is_capturing = True
    optimizer.step()
    assert (gpu.queued, words[Word.HAS_NAN]) == (gpu.done, 0)
    gpu.is_capturing = False
    optimizer.step()
    assert (words[Word.HAS_NAN], gpu.waits) == (1, 0)
