"""Rule "Counted steps": most hooks are off between two saved steps, and nothing depends on that."""

import inspect
import math
import sys
import tempfile
import threading
from collections import Counter

import pytest
import torch
import torch.distributed as dist
from torch._dynamo.testing import CompileCounter
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data._utils.fetch import _MapDatasetFetcher
from torch.utils.data.dataloader import _BaseDataLoaderIter

import rdzv
from rdzv.api import reporting, stopping
from rdzv.bare import hooks
from rdzv.compat import loader_private
from rdzv.page import layout, mine
from rdzv.rescue.node.hooks import RESCUE_HOOKS
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.data.batch_marks import sample_of
from rdzv.rescue.worker.drivers.loop.channel import SideChannel
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.guards import non_finite
from rdzv.rescue.worker.guards.reductions import Reductions
from tests.rescue.unit.worker.gaps import STEPS, each_driver, loop, resumed_steps
from tests.rescue.unit.worker.loop_job import Broken, Notes, Script
from tests.support.slow import slow

pytestmark = [
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("gaps", "gradients"),
]
COUNTED = 10  # this step and its neighbours
CALLS_MAX = 20


@pytest.fixture
def page(monkeypatch):
    """It is where a launcher puts it, because a mapped file in the working directory would turn the rescue off."""
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as file:
        file.truncate(layout.BYTES)
        opened = mine.Page(file.name)
        monkeypatch.setattr(mine, "page", lambda: opened)
        yield opened


def calls_in_step(job, train, script):
    """Return the functions of ours that one counted step calls."""
    found = Counter()

    def count(frame, event, _):
        if event == "call" and "/rdzv/" in frame.f_code.co_filename:
            found[f"{frame.f_code.co_filename.rpartition('/rdzv/')[2]}:{frame.f_code.co_name}"] += 1

    def profile(own):
        sys.setprofile(count if own.state.step == COUNTED else None)

    job.fail(lambda own: train(own, profile), script)
    return found


@each_driver
@pytest.mark.parametrize("tensors", [1, 290])
def test_a_counted_step_makes_few_calls_for_any_size_of_model(job, monkeypatch, page, train, tensors):
    monkeypatch.setattr(reporting, "_reporter", reporting._Reporter())
    monkeypatch.setattr(reporting, "FACTS_NS", math.inf)  # once a second, one step writes them
    monkeypatch.setattr(stopping, "_state", stopping._State())
    monkeypatch.setattr(loader_private._hooks(), "fetches", [])  # another test may have left a trainer open
    monkeypatch.setattr(_BaseDataLoaderIter, "__next__", inspect.unwrap(_BaseDataLoaderIter.__next__))
    monkeypatch.setattr("rdzv.rescue.worker.guards.speed_probe.EVERY_S", 3600)
    if train is loop:  # an earlier trainer of this process has wrapped it for good
        monkeypatch.setattr(_MapDatasetFetcher, "fetch", inspect.unwrap(_MapDatasetFetcher.fetch))
    script = Script(("begin", COUNTED + 1))
    script.model[0].more = torch.nn.ModuleList(torch.nn.Linear(1, 1, bias=False) for _ in range(tensors))
    script.optimizer.add_param_group({"params": list(script.model[0].more.parameters())})
    found = calls_in_step(job, train, script)
    assert found["page/tally.py:add_step"] == 1
    del found["state/declared_values.py:__setattr__"]  # the script's own count of its steps
    assert found.total() <= CALLS_MAX, "\n".join(found.elements())


def test_an_update_counts_once_with_the_hooks_of_the_launcher(job, monkeypatch, page, request):
    module = sys.modules[torch.optim.Optimizer.__module__]
    monkeypatch.setattr(module, "rdzv_handles", {}, raising=False)
    for kind, _, target in (hook.partition("=") for hook in RESCUE_HOOKS):
        if when := {"before": "pre", "step": "post"}.get(kind):
            hooks._call_at_steps(target, when, module)
    for handle in module.rdzv_handles.values():
        request.addfinalizer(handle.remove)
    found = calls_in_step(job, loop, Script(("begin", COUNTED + 1)))
    assert len(module.rdzv_handles) == 2
    assert not found["bare/hooks.py:at_step"]
    assert page.words[layout.Word.UPDATES] == COUNTED + 1


def test_a_batch_that_only_accumulates_makes_few_calls_too(job):
    def train(script, after_step):
        for index, _ in rdzv.batches(script.state, range(2 * STEPS)):
            script.at("begin")
            script.model(torch.rand(2, 4)).sum().backward()
            if index % 2:
                script.optimizer.step()
                script.state.step += 1
                after_step(script)

    assert 0 < calls_in_step(job, train, Script(("begin", COUNTED + 1))).total() <= 2 * CALLS_MAX


def test_an_optimizer_that_begins_in_a_gap_is_guarded(job, monkeypatch, tmp_path):
    def halt(*_):
        raise Broken

    def train(script):
        script.state.later = later = torch.optim.SGD(script.model.parameters(), lr=0.1)
        for index, _ in rdzv.batches(script.state, range(STEPS)):
            script.model.zero_grad()
            (script.model(torch.rand(2, 4)).sum() * (math.nan if index == COUNTED else 1)).backward()
            (script.optimizer if index < COUNTED - 1 else later).step()
            if index == COUNTED - 2:
                script.model.state_dict()  # this checks all updates so far
            if index == COUNTED + 1:
                torch.save(list(script.model.parameters()), tmp_path / "spoiled")

    monkeypatch.setattr(non_finite, "_halt", halt)
    job.fail(train, Script())
    assert not (tmp_path / "spoiled").exists()


def test_a_boundary_is_taken_while_its_request_is_on_its_way(job, monkeypatch, caplog):
    take_request = SideChannel.take_request
    is_fetched = threading.Event()
    fetch = LoopRun.skips_boundary

    def take_late(channel, own):
        if own and own.start == 19:
            is_taking.set()
            is_fetched.wait(5)
        return take_request(channel, own)

    def evaluate(script):
        if script.state.step == 19 and launcher_link.is_open() and script.breaks_at:
            script.model.eval().train()
            assert is_taking.wait(60)

    is_taking = threading.Event()
    monkeypatch.setattr(SideChannel, "take_request", take_late)
    monkeypatch.setattr(LoopRun, "skips_boundary", lambda run: (is_taking.is_set() and is_fetched.set(), fetch(run))[1])
    job.resume(lambda script: loop(script, evaluate), ("begin", 23))
    assert resumed_steps(caplog) == [19]


def test_a_batch_with_a_cycle_has_a_sample():
    root = {}
    root["children"] = [{"parent": root}, {"parent": root}]
    assert sample_of([1, root]) == [1]


@pytest.mark.parametrize("with_backward", [slow(False), True])
def test_nothing_compiles_again_when_the_hooks_go_and_return(job, monkeypatch, with_backward):
    monkeypatch.setattr("torch.nn.modules.module._global_module_registration_hooks", {})  # of other tests
    counts = Notes()
    compiler = CompileCounter()

    def learn(script, batch):
        script.model(batch).square().mean().backward()
        script.optimizer.step()
        script.optimizer.zero_grad()

    def train(script):
        compiled = torch.compile(learn, backend=compiler)
        for _, batch in rdzv.batches(script.state, list(torch.rand(STEPS, 2, 4))):
            compiled(script, batch)
            counts.append(sum(torch._dynamo.utils.counters["frames"].values()))

    torch._dynamo.reset()
    with torch._dynamo.config.patch(compiled_autograd=with_backward):
        train(Script())
    torch._dynamo.reset()
    assert 0 < counts[5] == counts[-1]


@each_driver
def test_what_the_script_adds_in_a_counted_step_stays_in_its_order(job, monkeypatch, caplog, train):
    called = Notes()

    def wrap(stock):
        return lambda *args, **named: (called.append("backward"), stock(*args, **named))[1]

    def add(script):
        if script.state.step == COUNTED and launcher_link.is_open():
            monkeypatch.setattr(torch.autograd, "backward", wrap(torch.autograd.backward))
            hooks.append(register_optimizer_step_post_hook(lambda *_: called.append("step")))

    hooks = Notes()
    with monkeypatch.context() as monkeypatch:
        try:
            job.fail(lambda script: train(script, add), Script(("begin", 21)))
        finally:
            hooks[0].remove()
        assert called == ["backward", "step"] * (21 - COUNTED)
    train(Script())
    assert resumed_steps(caplog) == [14]
    assert job.said("checked") == ["steps 15 and 16 are the same as before the failure"]


def test_an_unknown_optimizer_in_a_counted_step_turns_the_rescue_off(job):
    def update_again(script):
        if script.state.step == COUNTED:
            torch.optim.SGD(script.model.parameters(), lr=0.1).step()

    loop(Script(), update_again)
    assert "an optimizer that is not in its rdzv.State" in " ".join(text for *_, text in job._messages() if text)


def test_an_update_ends_the_evaluation_of_a_counted_step(job, monkeypatch):
    phases = Notes()

    def train(script):
        for index, _ in rdzv.batches(script.state, range(STEPS)):
            if index == COUNTED:
                script.other.eval()
                phases.append(len(open_phases))
            script.learn(torch.rand(2, 4))
            phases.append(len(open_phases))

    open_phases = []

    class Phase:
        def __init__(self, _):
            pass

        def __enter__(self):
            open_phases.append(None)

        def __exit__(self, *_):
            open_phases.pop()

    monkeypatch.setattr(reporting, "phase", Phase)
    script = Script()
    script.other = torch.nn.Linear(40, 40).requires_grad_(False)
    train(script)
    assert phases[COUNTED - 1 : COUNTED + 2] == [0, 1, 0]


@pytest.mark.parametrize("is_local", [False, True])
def test_an_update_without_the_average_is_noticed_in_a_counted_step(job, monkeypatch, is_local):
    found = Notes()
    find = Reductions.find
    monkeypatch.setattr(Reductions, "find", lambda own, model: (found.append(own), find(own, model)))

    def train(script):
        wrapper = torch.nn.parallel.DistributedDataParallel(script.model)
        for index, _ in rdzv.batches(script.state, range(COUNTED + 2)):
            wrapper.require_backward_grad_sync = not (is_local and index == COUNTED - 2)
            wrapper(torch.rand(2, 4)).sum().backward()
            script.optimizer.step()

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        train(Script())
    finally:
        dist.destroy_process_group()
    assert found[0].has_local_updates == is_local
