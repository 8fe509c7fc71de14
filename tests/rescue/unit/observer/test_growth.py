"""A growing container is carried by its new tail, and a model is walked once."""

import random
import time
from collections import Counter, OrderedDict, deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from rdzv.rescue.observer import GraphPart, Watch, allowance, unpacked
from rdzv.state import values
from tests.support.counting import operations

ITEMS = {
    "float": lambda at: at / 7,
    "small int": lambda at: at % 3,
    "record": lambda at: {"step": at, "loss": [at / 7]},
    "tensor": lambda at: torch.tensor(float(at)),
    "transition": lambda at: (np.full(2, at), at % 2, at / 7),
}
CONTAINERS = {
    "list": list,
    "dict": dict,
    "counter": Counter,
    "ordered": OrderedDict,
    "deque": deque,
    "window": lambda: deque(maxlen=300),
}


def watch_of(root):
    watch = Watch(lambda it, _: it)
    watch.add([("root", root, GraphPart.OBJECTS)])
    return watch


def step(watch, is_audit=False):
    with allowance.within(None if is_audit else 0):
        return values.encode(watch.capture(is_audit=is_audit))


def restored(data, root):
    assert not watch_of(root).restore(unpacked(data)).lost
    return root


def grow(log, item, at):
    log.__setitem__(at, item) if isinstance(log, dict) else log.append(item)


def plain(value):
    if isinstance(value, dict | list | tuple | deque):
        return type(value), [plain(it) for it in (value.items() if isinstance(value, dict) else value)]
    return value.tolist() if hasattr(value, "tolist") else value


def disturb(log, dice, make):
    """Do what a log does not usually do."""
    keys = list(log) if isinstance(log, dict) else range(len(log))
    key, kind = dice.choice(keys), dice.randrange(6)
    if kind == 0:
        log[key] = make(dice.randrange(1000))
    elif kind == 1:
        del log[key]
    elif kind == 2:
        for _ in range(min(len(log), dice.randrange(70))):
            del log[next(iter(log)) if isinstance(log, dict) else 0]
    elif kind == 3 and isinstance(log, dict):
        log[key] = log.pop(key)
    elif kind == 4 and dice.random() < 0.2:
        log.clear()
    elif isinstance(item := log[key], dict):
        item["loss"].append(1)
    elif isinstance(item, torch.Tensor | tuple):
        (item if isinstance(item, torch.Tensor) else item[0]).__iadd__(1)


@pytest.mark.parametrize("item", ITEMS)
@pytest.mark.parametrize("container", CONTAINERS)
def test_each_capture_has_the_whole_container_whatever_happens_to_it(container, item):
    is_new = (len(container) + len(item)) % 2  # the training makes the container

    def make_root():
        return SimpleNamespace(log=None if is_new else CONTAINERS[container]())

    dice, watch, count = random.Random(f"{container} {item}"), watch_of(root := make_root()), 0
    root.log = CONTAINERS[container]() if is_new else root.log
    for number in range(40):
        for count in range(count + 1, count + dice.choice([2, 3, 40])):  # noqa: B020
            grow(root.log, ITEMS[item](count), count)
        if number > 20 and dice.random() < 0.5:
            disturb(root.log, dice, ITEMS[item])
        data = step(watch, is_audit=number > 20)
        if number % 3 == 0:
            assert plain(restored(data, make_root()).log) == plain(root.log)


@pytest.mark.parametrize(
    ("container", "item"), [("list", "float"), ("dict", "float"), ("list", "record"), ("list", "tensor")]
)
def test_a_step_costs_no_more_with_ten_times_the_entries(container, item, monkeypatch):
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)  # or the number of slices follows the machine's speed

    def cost(length):
        watch = watch_of(root := SimpleNamespace(log=CONTAINERS[container]()))
        for at in range(length):
            grow(root.log, ITEMS[item](at), at)
            step(watch) if at >= length - 3 else None

        def steps():
            for at in range(length, length + 128):
                grow(root.log, ITEMS[item](at), at)
                step(watch)

        return operations(steps)

    short = 20_000 if item == "float" else 2_000
    assert cost(10 * short) < 1.3 * cost(short)


def test_a_first_change_deep_in_a_long_log_is_found_late_and_in_time_from_then_on():
    watch = watch_of(root := SimpleNamespace(log=[]))
    for _ in range(3):
        root.log += [at / 7 for at in range(40_000)]
        step(watch)
    root.log[100_000] = -1.0
    step(watch)
    assert watch.overlooked(float("inf")) == ["root.log"]
    root.log[50_000] = -2.0
    assert restored(step(watch), SimpleNamespace(log=[])).log == root.log


def test_old_items_that_change_inside_stay_shared():
    def make_root():
        return SimpleNamespace(by_id={}, by_name={})

    watch = watch_of(root := make_root())
    for at in range(200):
        root.by_id[at] = root.by_name[str(at)] = {"seen": 0}
        root.by_id[at // 3]["seen"] += 1
        data = step(watch)
    found = restored(data, make_root())
    assert all(found.by_id[at] is found.by_name[str(at)] for at in range(200))


def test_a_log_in_an_object_that_an_earlier_epoch_has_made_is_carried():
    watch = watch_of(root := SimpleNamespace(meters={}))
    for at in range(300):
        root.meters.setdefault("loss", SimpleNamespace(values=[])).values.append({"loss": at})
        before = step(watch)
    watch.add([], tag="@", skips_logs=True)
    root.meters["loss"].values.append({"loss": -1})
    (other := watch_of(twin := SimpleNamespace(meters={}))).restore(unpacked(before))
    other.add([], tag="@")
    assert not other.restore(unpacked(step(watch))).lost
    assert twin.meters["loss"].values == root.meters["loss"].values


def blocks(count):
    return nn.Sequential(*(nn.Sequential(nn.Linear(1, 1), nn.Dropout(0.1)) for _ in range(count)))


def test_a_large_model_costs_linear_time_once_and_no_more_in_a_step_or_an_epoch():
    def costs(count):
        model, watch, variables = blocks(count), Watch(lambda it, _: it), {"meter": [0.0]}
        start = operations(lambda: watch.add([("model", model, GraphPart.OBJECTS)]))
        watch.tensors.carry(list(watch.tensors.all))
        step(watch, is_audit=True)

        def epoch():
            names = watch.add([("", variables, GraphPart.OBJECTS)], "@")
            watch.changes()
            watch.collect()
            watch.remove([variables], names)

        return start, operations(lambda: step(watch)), operations(epoch)

    small, large = costs(120), costs(1200)
    assert large[0] < 12 * small[0]
    assert large[1] < 2 * small[1]
    assert large[2] < large[0] / 20


def test_a_change_of_all_layers_is_in_the_next_capture_and_one_of_a_single_layer_is_found_in_turn():
    watch = watch_of(model := blocks(1000))
    watch.tensors.carry(list(watch.tensors.all))
    for _ in range(3):
        step(watch)
    model.eval()
    assert not any(it.training for it in restored(step(watch), blocks(1000)).modules())
    assert not watch.take_late()

    model[500][1].p = 0.5
    assert restored([step(watch) for _ in range(4)][-1], blocks(1000))[500][1].p == 0.5
    model[500][1].p = 0.7
    assert restored(step(watch), blocks(1000))[500][1].p == 0.7


def test_a_later_walk_names_a_new_object_in_a_layer_and_lets_go_of_a_replaced_layer():
    watch = watch_of(model := blocks(100))
    model[50][0].table = [torch.ones(1)]
    assert watch.add([], tag="@") == ["root.50.0.table@", "root.50.0.table[0]@"]
    old, model[7] = model[7], nn.Identity()
    step(watch)
    assert id(old[0].weight) not in watch.names
    assert id(model[8][0].weight) in watch.names
