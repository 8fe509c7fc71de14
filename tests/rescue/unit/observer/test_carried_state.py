"""Whatever a step changes is carried over a failure, wherever the loop keeps it. Nothing else is."""

import array
import copy
import dataclasses
import datetime
import enum
import io
import itertools
import pickle
import queue
import random
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf

import rdzv
from rdzv.rescue.observer import codec, decoding, reach, statics, tables
from rdzv.rescue.observer.variables import Variables
from rdzv.rescue.worker.sharing import divide
from rdzv.state import values
from rdzv.state.changes import checksums
from tests.rescue.unit.worker.loop_job import Notes, Script
from tests.support.slow import slow

Stage = enum.Enum("Stage", "EARLY LATE")
Pair = namedtuple("Pair", "step loss")


@dataclasses.dataclass(slots=True)
class Slotted:
    total: float = 0.0


class Hidden:
    """Only its methods show its state."""

    def __init__(self):
        self.local = threading.local()
        self.local.rows = torch.zeros(20_000)

    def state_dict(self):
        return {"rows": self.local.rows}

    def load_state_dict(self, saved):
        self.local.rows = saved["rows"].clone()


def counter():
    total = 0

    def add(number):
        nonlocal total
        return (total := total + number)

    return add


def put(place, key, value):
    place[key] = value
    return value


def with_late_module(it, x):
    it.copy = it.copy or copy.deepcopy(torch.nn.BatchNorm1d(1))
    it.copy(torch.tensor([[x], [1.0]]))
    return it.copy.running_mean.item()


def with_aliases(it, x):
    if it.one is None:
        it.one = it.other = [0.0]
    it.one[0] += x
    return it.other[0]


def own_module():
    """Return a module of the script, as each process imports it."""
    module = sys.modules["helpers"] = ModuleType("helpers")
    module.__file__ = "helpers.py"
    exec(
        "total = 0\ndef add(x, last=[0]):\n global total\n total += x\n last[0] += x\n return total * last[0]",
        vars(module),
    )
    statics._of_module.cache_clear()
    return module.add


def with_average(weight, x):
    weight.average = getattr(weight, "average", torch.zeros(1)) + x
    return weight.average.item()


def with_handle(it, x):
    it.lock = it.lock or threading.Event()
    it.noise = torch.distributions.Normal(it.noise.mean + x, 1.0)
    return it.noise.mean.item()


# How to make a value for a model, and a step that changes it and returns a number which depends on its history.
KINDS = {
    "average": (
        lambda model: SimpleNamespace(of={id(it): it.detach().clone() for it in model.parameters()}),
        lambda it, x: sum(put(it.of, key, old * 0.5 + x).sum().item() for key, old in it.of.items()),
    ),
    "queue": (lambda _: torch.zeros(70_000), lambda it, x: put(it.data, 1 + int(x * 999), x) + it.sum().item()),
    "replaced": (lambda _: [torch.zeros(70_000)], lambda it, x: put(it, 0, it[0] + x)[5].item()),
    "array": (lambda _: np.arange(30_000), lambda it, _: np.random.shuffle(it) or it[0]),
    "long list": (lambda _: list(range(70_000)), lambda it, _: it.append(it.pop(0)) or it[0]),
    "data set": (lambda _: [(at, str(at)) for at in range(5000)], lambda it, _: random.shuffle(it) or it[0][0]),
    "window": (lambda _: defaultdict(lambda: deque(maxlen=3)), lambda it, x: it["a"].append(x) or sum(it["a"])),
    "log": (
        lambda _: [],
        lambda it, x: (
            it.extend({"loss": torch.tensor(x + at)} for at in range(20))
            or put(it[3], "n", len(it) // 130) + sum(row["loss"] for row in it).item()
        ),
    ),
    "slots": (lambda _: Slotted(), lambda it, x: setattr(it, "total", it.total + x) or it.total),
    "closure": (lambda _: counter(), lambda it, x: it(x)),
    "generators": (
        lambda _: (random.Random(1), np.random.default_rng(1), torch.Generator()),
        lambda it, _: it[0].random() + it[1].random() + torch.rand(1, generator=it[2]).item(),
    ),
    "late module": (lambda _: SimpleNamespace(copy=None), with_late_module),
    "aliases": (lambda _: SimpleNamespace(one=None, other=None), with_aliases),
    "layer": (lambda model: model[1], lambda it, x: setattr(it, "p", it.p * 0.9) or it.p),
    "weight": (lambda model: model[0], lambda it, x: it.bias.data.mul_(0.9).sum().item()),
    "global": (lambda _: own_module(), lambda it, x: it(x)),
    "class": (lambda _: type("Own", (), {"n": 0})(), lambda it, x: setattr(type(it), "n", it.n + x) or it.n),
    "beside items": (lambda _: type("Own", (dict,), {"n": 0})(), lambda it, x: setattr(it, "n", it.n + x) or it.n),
    "of a weight": (lambda model: model[0].weight, with_average),
    "order": (lambda _: OrderedDict.fromkeys(range(7)), lambda it, _: it.move_to_end(at := next(iter(it))) or at),
    "iterators": (lambda _: (itertools.count(), 1), lambda it, _: next(it[0])),
    "beside a handle": (lambda _: SimpleNamespace(lock=None, noise=torch.distributions.Normal(0.0, 1.0)), with_handle),
    "bytes": (lambda _: bytearray(1), lambda it, x: it.append(int(x * 99)) or sum(it)),
    "packed": (lambda _: [array.array("d")], lambda it, x: it[0].append(x) or it.append(it[0][:]) or sum(map(sum, it))),
    "records": (
        lambda _: [np.zeros(3, [("sum", "f4"), ("name", "U3")])],
        lambda it, x: (
            put(it[0]["sum"], 1, it[0]["sum"][1] + x)
            and (it.append(it[0].copy()) or it[-2]["sum"][1] + it[1]["sum"][1])
        ),
    ),
    "table": (
        lambda _: pd.DataFrame({"sum": [0.0, 1.0], "name": ["a", "b"]}),
        lambda it, x: put(it.loc, (1, "sum"), it["sum"][1] + x),
    ),
    "text in a table": (lambda _: pd.Series(["a", "b"]), lambda it, _: len(put(it, 1, it[1] + "c"))),
    "new table": (lambda _: [pd.Series([0.0])], lambda it, x: put(it, 0, pd.concat([it[0], pd.Series([x])])).sum()),
    "array of objects": (lambda _: np.array([[], None], object), lambda it, x: it[0].append(x) or sum(it[0])),
    "configuration": (
        lambda _: OmegaConf.create({"sum": 0.0, "all": [], "same": "${sum}"}),
        lambda it, x: it.all.append({"x": put(it, "sum", it.sum + x)}) or it.same + it.all[len(it.all) // 2].x,
    ),
    "reversed array": (lambda _: np.zeros(3)[::-1], lambda it, x: put(it, 0, it[0] + x)),
    "of Python's queues": (lambda _: queue.PriorityQueue(), lambda it, x: it.put(x) or sum(it.queue)),
    "file": (lambda _: io.BufferedReader(io.BytesIO(bytes(range(99)))), lambda it, _: it.read(1)[0]),
}


@pytest.mark.parametrize(
    ("kind", "is_declared"),
    [
        *(slow(kind, False) if index % 3 else (kind, False) for index, kind in enumerate(KINDS)),
        *(slow(kind, True) for kind in ("layer", "weight", "of a weight")),  # the state then has them twice
    ],
)
def test_a_value_is_carried_through_two_failures(job, caplog, kind, is_declared):
    def run(script):
        random.seed(0), np.random.seed(0)
        make, change = KINDS[kind]
        value = make(script.model)
        vars(script.state).update({"value": value} if is_declared else {})
        for _ in rdzv.epochs(script.state, range(2)):
            for _, batch in rdzv.batches(script.state, script.loader):
                script.trained.append(script.state.step)
                seen.append((script.state.step, change(value, batch[0, 0].item())))
                script.learn(batch)

    seen = Notes()
    job.fail(run, Script(("backward", 3)))
    assert job.resume(run, ("backward", 9)).trained[0] == 8
    assert len(set(seen)) == 12
    assert len(caplog.messages) == 2


def test_a_declared_state_dict_may_have_large_tensors(job):
    def run(script):
        script.state.hidden = hidden = Hidden()
        for _, batch in rdzv.batches(script.state, script.loader):
            hidden.local.rows += batch.mean()
            script.learn(batch + hidden.local.rows[7])

    job.resume(run, ("backward", 3))


def test_the_extra_state_of_a_layer_is_carried(job):
    class Layer(torch.nn.Module):
        def get_extra_state(self):
            return self.local.rows

        def set_extra_state(self, rows):
            self.local.rows = rows

    def run(script):
        script.state.layer = layer = Layer()
        layer.local = Hidden().local
        for _, batch in rdzv.batches(script.state, script.loader):
            layer.local.rows += batch.mean()
            script.learn(batch + layer.local.rows[7])

    job.resume(run, ("backward", 3))


def test_a_late_change_of_a_constant_is_carried(job):
    def run(script):
        target, scale = copy.deepcopy(script.model[0]), [1.0]
        for i, _ in rdzv.batches(script.state, range(14)):
            script.learn(target(torch.rand(2, 4)).detach() * scale[0])
            if i == 10:
                target.weight.data.copy_(script.model[0].weight)
                scale[0] = 0.5

    job.resume(run, ("backward", 11))


def test_the_queue_of_a_thread_belongs_to_its_process(job):
    def run(script):
        lines, is_done = queue.Queue(), threading.Event()
        (writer := threading.Thread(target=lambda: is_done.wait(60))).start()
        try:
            for i, batch in rdzv.batches(script.state, script.loader):
                lines.put(i)
                script.learn(batch)
        finally:
            is_done.set(), writer.join()
        script.lines = list(lines.queue)

    assert job.resume(run, ("backward", 3)).lines == [2, 3, 4, 5]


def with_late_hook(script, change):
    first = script.model[1].register_forward_hook(lambda *it: it[-1].sin())
    for i, batch in rdzv.batches(script.state, script.loader):
        with script.model[0].register_forward_hook(lambda *_: None):
            script.trained.append(i)
            script.learn(batch)
        if i == 1:
            change(script.model, first)


def test_a_hook_of_the_first_step_is_named_before_any_failure(job, caplog):
    for i, batch in rdzv.batches((script := Script()).state, script.loader):
        if not i:
            script.model.register_forward_hook(lambda *_: None)
        script.learn(batch)
    assert "`state.model` (a new hook) is not carried" in caplog.text


def test_a_hook_that_a_step_has_removed_stays_removed(job, caplog):
    job.resume(partial(with_late_hook, change=lambda _, first: first.remove()), ("backward", 4))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize(
    ("add", "owner"),
    [
        (lambda model, _: model[1].register_forward_hook(lambda *it: it[-1].cos()), "state.model.1"),
        (lambda model, _: model[0].weight.register_hook(lambda it: it.tril()), "state.model.0.weight"),
    ],
)
def test_a_rescue_is_not_used_without_a_hook_that_a_step_has_added(job, gradients, caplog, add, owner):
    job.fail(run := partial(with_late_hook, change=add), Script(("backward", 5)))
    assert [it.split("`")[1] for it in caplog.messages] == [owner]
    assert f"The likely cause is `{owner}`" in job.steps_aside(run, Script())
    run(third := Script())
    assert third.trained == list(range(6))


@pytest.mark.parametrize(
    "make",
    [partial(torch.nn.LazyLinear, 4), partial(torch.nn.LazyBatchNorm1d, affine=False, track_running_stats=False)],
)
def test_a_lazy_layer_is_named_and_the_loop_trains(job, caplog, make):
    script = Script()
    script.model[1] = make()
    for _, batch in rdzv.batches(script.state, script.loader):
        script.learn(batch)
    assert (script.state.step, ["it has lazy layers" in it for it in caplog.messages]) == (6, [True])


@pytest.mark.parametrize("wrap", [lambda it: it, lambda it: (batch for _ in [0] for batch in it)])
def test_a_loader_that_no_variable_has_is_carried(job, wrap):
    def run(script):
        noisy = partial(lambda own, rows: torch.stack(rows) + own.random(), random.Random(1))
        for _, batch in rdzv.batches(
            script.state, wrap(torch.utils.data.DataLoader(script.samples, 2, collate_fn=noisy))
        ):
            script.learn(batch)

    job.resume(run, ("backward", 4))


def test_an_optimizer_is_found_in_its_wrapper(job):
    def run(script):
        state = rdzv.State(model=script.model, optimizer=SimpleNamespace(optim=script.optimizer, step=None))
        for _, batch in rdzv.batches(state, script.loader):
            script.trained.append(script.state.step)
            script.learn(batch)

    assert job.resume(run, ("backward", 3)).trained[0] == 2


def test_an_undeclared_optimizer_keeps_its_gradients_and_a_late_scheduler_its_place(job):
    def run(script):
        scale = torch.ones(1, requires_grad=True)
        other, late = torch.optim.SGD([scale], 0.1), None
        for _ in rdzv.epochs(script.state, range(2)):
            late = late or torch.optim.lr_scheduler.ExponentialLR(other, 0.9)
            for i, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch * scale)
                if i % 4 == 3:
                    other.step(), other.zero_grad(), late.step()

    job.resume(run, ("backward", 8))


@pytest.mark.parametrize("kind", [tuple, list])
def test_a_setting_that_only_one_round_shares_with_the_defaults_is_restored(job, kind):
    def run(script, *, has_loaded=False):
        pair = script.optimizer.defaults["pair"] = kind([0.9, 0.99])
        script.optimizer.param_groups[0]["pair"] = kind([*pair]) if has_loaded else pair
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)

    job.fail(lambda it: run(it, has_loaded=True), Script(("backward", 2)))
    job.resume(run, ("backward", 4))


def test_gradients_that_wait_for_their_update_are_carried(job):
    def run(script):
        for _, batch in rdzv.batches(script.state, script.loader):
            script.optimizer.step()
            script.optimizer.zero_grad()
            script.model(batch).sin().sum().backward()
            script.state.step += 1
            script.at("end")

    job.resume(run, ("end", 4))


def test_a_log_that_the_loop_opens_belongs_to_its_process(job, caplog):
    def run(script):
        log = SimpleNamespace(is_open=False, file=None, lines=0)
        try:
            for _, batch in rdzv.batches(script.state, script.loader):
                if not log.is_open:
                    log.is_open, log.file = True, Path("log").open("a")  # noqa: SIM115
                log.lines += log.file.write("\n")
                script.learn(batch * log.lines)
        finally:
            log.file.close()

    job.resume(run, ("backward", 3))
    assert ["`log.is_open` (it seems to belong to a log" in it for it in caplog.messages] == [True, False]


def test_two_places_of_a_new_handle_keep_their_own_values(job):
    def run(script):
        layers = [SimpleNamespace(wrap=partial(torch.mul, other=1)) for _ in range(2)]
        for step, batch in rdzv.batches(script.state, script.loader):
            if step % 3 == 0:  # as TRL does with the function for gradient checkpointing
                layers[0].wrap = layers[1].wrap = partial(torch.mul, other=1)
            script.learn(layers[1].wrap(batch))

    job.resume(run, ("backward", 4))


def test_an_object_around_one_of_a_compiled_extension_belongs_to_its_process():
    (mask := np.ma.MAError()).iterator = np.nditer(np.ones(1))
    assert codec.detached(mask)[0] is codec.PROCESS_LOCAL


def test_a_lazy_table_of_a_library_is_not_read():
    lazy = type("Lazy", (OrderedDict,), {"items": lambda _: 1 / 0, "__module__": "numpy"})
    assert reach.members_of(lazy()) is None
    assert reach.members_of(Counter()) is not None


def test_only_variables_that_a_later_line_reads_are_followed():
    def items():
        yield None
        yield set(Variables([frame]).values)

    frame, total, after = sys._getframe(), 0, 1
    for found in items():  # noqa: B007
        outputs = [total]
        total += len(outputs)
    assert {it.rpartition(".")[2] for it in found} & {"total", "outputs", "after"} == {"total", "after"}
    assert total == 2 * after


@pytest.mark.parametrize(
    "value",
    [
        {(1, 2): {3}, "when": datetime.datetime(2020, 1, 1, tzinfo=datetime.timezone.utc), "path": Path("a")},
        [Stage.LATE, Pair(1, np.float32(2)), Slotted(3), frozenset("a"), 1j, range(3), bytearray(b"a"), 1 << 70],
        OrderedDict(
            cell=np.dtype("f2"),
            counts=Counter("aab"),
            kind=torch.float16,
            shape=torch.Size([2]),
            call=torch.nn.functional.relu,
        ),
    ],
)
def test_a_new_value_keeps_its_types(value):
    assert repr(decoding.attached(decoding.unpacked(pickle.dumps(codec.detached(value))))) == repr(value)


def test_a_new_table_keeps_its_types():
    days = pd.date_range("2020", periods=2, tz="Europe/Berlin")
    columns = {"day": days, "wait": days - days[0], "n": pd.array([1, None]), "bin": pd.cut([1, 2], 2)}
    columns |= {"text": ["a", None], "cell": [torch.ones(()), Path("a")], "odd": [pd.NaT, np.float32(1)]}
    columns |= {"code": [torch.nn.ReLU, pd.Interval(0, 1)], "sparse": pd.arrays.SparseArray([0, 1])}
    for table in (pd.DataFrame(columns).set_index(it) for it in ("day", ["text", "n"])):
        pd.testing.assert_frame_equal(decoding.attached(decoding.unpacked(values.encode(codec.detached(table)))), table)


def test_a_rescue_cannot_name_code():
    with pytest.raises(pickle.UnpicklingError, match="no data"):
        tables.unpacked(pickle.dumps(pd.read_pickle), [])
    with pytest.raises(pickle.UnpicklingError, match="no data"):
        tables.unpacked(pickle.dumps(None), [print])
    with pytest.raises(pickle.UnpicklingError, match="no data"):
        decoding.unpacked(pickle.dumps(Path("a")))
    with pytest.raises(codec.Uncarried, match="cannot have a Thread"):
        decoding.attached((("new", "a"), {"a": ("object", ("threading", "Thread"), [], None, None)}))


@pytest.mark.parametrize("dtype", [torch.int8, torch.bfloat16, torch.float32, torch.int64])
def test_a_checksum_shows_one_element_and_an_order(dtype):
    first = (torch.arange(100_003) % 101).to(dtype)
    (other := first.clone())[4567] += 1
    assert len(set(checksums([first, first.clone(), other, first.flip(0)]))) == 3


def test_the_ranks_of_a_node_copy_about_the_same_number_of_bytes():
    sizes = {(str(at), ""): size for at, size in enumerate([9, 5, 4, 3, 3, 2, 1])}
    loads = Counter()
    for key, rank in divide(sizes, [0, 1, 2]).items():
        loads[rank] += sizes[key]
    assert loads == {0: 9, 1: 9, 2: 9}
