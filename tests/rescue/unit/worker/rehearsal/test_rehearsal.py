"""The sketches, the comparison and the verdict of a rehearsal."""

import math
import random
import sys
import zipfile
from collections import deque
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch

from rdzv.node.cli.options import UsageError, parse
from rdzv.rehearsal import comparison
from rdzv.rehearsal.census import CHUNK, _is_library, census, census_of_data, sketch
from rdzv.rehearsal.records import LoadRecord, Moment
from rdzv.rescue.node.rehearsal import verdict
from rdzv.rescue.worker.rehearsal.recorder import is_too_early
from rdzv.rescue.worker.rehearsal.records import Take
from tests.rescue.unit.worker.data_sets import Declared

ROW = torch.linspace(1, 2, 64)


def take(style="loop", **changed):
    """Return the record of steps 1 and 8 to 10. `changed`: other functions of the step, by the name of a value."""

    def moment(step):
        def part(**values):
            return census((name, changed[name](step) if name in changed else it) for name, it in values.items())

        row = ROW * step
        return Moment(
            inputs=[part(batch=row)],
            weights=part(weight=row),
            buffers=part(center=row),
            optimizer=part(speed=row),
            gradients=part(grad=row),
            random=part(torch=bytes(step), python=b""),
            variables=part(
                ema={"w": row}, count=step, reader=SimpleNamespace(at=step), total=0.5 * step, ns=step, pid=1
            ),
            owners={"center": "criterion"},
        )

    return Take(early=moment(1), moments=[moment(it) for it in (8, 9, 10)], step=7, style=style)


def difference(**changed):
    then, now = take(), take(**changed)
    return comparison.first_difference(1, then, now, (comparison.rounding(then, now) or [None])[0])


def rounded(step):
    return ROW * step * (1 + 1e-6)


def restarted(step):
    return ROW * (step - 7)


NOISE = {"grad": rounded, "center": rounded, "weight": lambda step: ROW * 8, "ema": lambda step: {"w": rounded(step)}}


@pytest.mark.parametrize("noise", [{}, NOISE], ids=["exact", "nondeterministic"])
@pytest.mark.parametrize(
    ("changed", "name"),
    [
        ({}, None),
        ({"weight": rounded}, "weight"),
        ({"speed": rounded}, "speed"),
        ({"speed": lambda step: None}, "speed"),
        ({"batch": lambda step: ROW * min(step, 9)}, "batch"),
        ({"torch": lambda step: b""}, "torch"),
        ({"center": restarted}, "center"),
        ({"ema": lambda step: {"w": restarted(step)}}, "ema['w']"),
        ({"count": lambda step: step - 7}, "count"),
        ({"python": lambda step: b"never drawn from", "pid": lambda step: 2}, None),
        ({"ns": lambda step: 3 * step, "total": lambda step: 0.5 * (step - 7)}, None),
        ({"reader": lambda step: SimpleNamespace(at=step - 7)}, None),
    ],
)
def test_lost_state_is_found_with_any_kernels_and_meters_are_not(noise, changed, name):
    found = difference(**noise | changed)
    assert (found and found.name) == name


def test_only_a_small_difference_that_begins_in_the_gradients_is_rounding():
    assert difference(grad=lambda step: ROW * step * 1.01).name == "grad"
    assert difference(grad=lambda step: ROW * math.nan).name == "grad"
    assert difference(weight=lambda step: rounded(step) if step > 8 else ROW * 8).order == (1, 0, 1)
    (exact := take()).kernels = "deterministic"
    assert comparison.rounding(exact, take(grad=rounded)) is None


def test_a_sum_is_named_and_a_timer_is_not():
    now = take(total=lambda step: 0.5 * (step - 7), ns=lambda step: 3 * step)
    assert comparison.harmless(take(), now, is_exact=True) == ("total",)


@pytest.mark.parametrize(
    ("changed", "style", "first_step", "text"),
    [
        ({"count": lambda step: step - 7}, "loop", 8, "`state.count = count` before the loop, and use state.count"),
        ({"batch": restarted, "reader": lambda it: SimpleNamespace(at=it - 7)}, "loop", 8, "`state.reader = reader`"),
        ({"batch": restarted, "ema": lambda it: {"w": restarted(it)}}, "loop", 8, "sampler.set_epoch(epoch)"),
        ({"center": restarted}, "point", 8, "add `criterion=criterion` to rdzv.rescue_point()"),
        ({"batch": restarted}, "trainer", 7, "sampler.set_epoch(epoch)"),
        ({"weight": restarted}, "point", 1, "went on with step 1, and not after step 7"),
        ({"weight": restarted}, "loop", 9, "a checkpoint that is newer than the rescue"),
    ],
)
def test_the_verdict_has_the_cure(changed, style, first_step, text):
    found = verdict.differs(difference(**changed), take(style), first_step)
    assert (found.is_same, text in "\n".join(found.lines)) == (False, True), found


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64, torch.bool, torch.complex64])
def test_a_sketch_notices_each_element_and_its_place(dtype):
    tensors = [torch.zeros(CHUNK + 3, dtype=dtype) for _ in range(3)]
    tensors[1][0] = tensors[2][CHUNK] = 1
    assert len({sketch(it).check for it in tensors}) == 3
    assert math.dist(sketch(tensors[0]).numbers, sketch(tensors[2]).numbers) == 1


def loaded(change, first, **changed):
    """Return the record of a round whose data set begins with the batch `first`. `change` loads one."""
    found = take(**changed)
    data = SimpleNamespace(n=0, p=1.0, buffer=deque(maxlen=5), cache={}, slots=[None] * 11, counts=np.zeros(3))
    for number in range(first, 11):
        before = census_of_data(data, None)
        change(data, number)
        found.note(
            load := LoadRecord(str(number), before, census_of_data(data, None), number=number), is_earlier=number < 8
        )
        if number >= 8:
            found.moments[number - 8].loads.append(load)
    return found


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda it, at: setattr(it, "n", it.n + at), "dataset.n"),
        (lambda it, at: setattr(it, "n", it.n + np.int64(1)), "dataset.n"),
        (lambda it, at: setattr(it, "p", it.p * 0.99), "dataset.p"),
        (lambda it, at: it.buffer.append(at), "dataset.buffer.__len__()"),
        (lambda it, at: np.add.at(it.counts, at % 3, 1), "dataset.counts"),
        (lambda it, at: it.cache.update(n=it.cache.get("n", 0) + 1), "dataset.cache['n']"),
        (lambda it, at: it.cache.update({at: ROW * at}), None),
        (lambda it, at: it.cache.update({at % 5: it.cache.get(at % 5, random.getrandbits(20))}), None),  # handles
        (lambda it, at: it.slots.__setitem__(at, ROW * at), None),
        (lambda it, at: setattr(it, "n", it.n or random.getrandbits(40)), None),  # a pid
        (lambda it, at: vars(it).update(n=it.n + random.getrandbits(40), p=it.p + random.random()), None),  # timers
    ],
)
def test_lost_state_of_a_data_set_is_found_and_caches_and_timers_are_not(change, name):
    then = loaded(change, 1)
    assert comparison.first_difference(0, then, loaded(change, 1), None) is None
    found = comparison.first_difference(0, then, loaded(change, 8), None)
    assert (found and found.name) == name


def test_other_inputs_name_the_state_of_the_data_set():
    def change(data, number):
        data.previous = ROW * number

    found = comparison.first_difference(0, then := loaded(change, 1), loaded(change, 8, batch=restarted), None)
    *_, names, cure = verdict.differs(found, then, 8).lines
    assert (names, "`state_dict()`" in cure) == ("not restored: dataset.previous", True)


def test_the_census_of_data_reaches_classes_and_globals_and_no_open_file(tmp_path):
    class Rows:
        calls = 0

        def collate(self):
            return ROW

    with zipfile.ZipFile(tmp_path / "rows.zip", "w") as file:
        (rows := Rows()).file = file
        found = census_of_data(torch.utils.data.Subset(rows, range(1)), rows.collate)
    assert found.keys() == {"Rows.calls", "ROW"}


def test_a_cache_of_samples_is_read_by_its_keys():
    assert census([("cache", {7: ROW, id(ROW): ROW + 1})]).keys() == {"cache[7]", "cache[1]"}


@pytest.mark.parametrize(
    ("processes", "epoch", "last", "step"),
    [
        (0, 7, math.inf, 7),
        (2, 100, 100, 7),
        (10, 100, 100, 20),
        (10, 14, 14, 11),  # the compared steps are the last of the epoch
        (2, 7, 7, 11),  # new processes would load them
        (10, 7, 7, 7),  # no process ever loads a second batch
        (10, 5, math.inf, 48),  # the script leaves each epoch early
    ],
)
def test_the_rescue_waits_for_two_batches_of_each_loader_process(processes, epoch, last, step):
    loads = {at: LoadRecord(processes=processes, number=(at - 1) % epoch + 1, last=last) for at in range(7, 100)}
    assert next(at for at, it in loads.items() if not is_too_early([it], at - 7)) == step


def test_the_census_reaches_the_attributes_of_own_classes_and_of_weights():
    class Shared:
        weight = torch.nn.Parameter(ROW)
        weight.average = ROW + 1

    assert census([("Shared", Shared), ("math", math)]).keys() == {"Shared.weight", "Shared.weight.average"}


def test_the_census_reaches_helpers_generators_and_closures_and_draws_nothing():
    def rows(at=3):
        yield at

    hidden, before = torch.ones(2), torch.get_rng_state()
    helper = SimpleNamespace(rows=rows(), call=lambda: hidden, net=torch.nn.Linear(2, 1, device="meta"))
    helper.itself, helper.shadow = helper, {hidden: torch.ones(2)}
    assert census([("helper", helper)]).keys() == {"helper.rows.at", "helper.call.hidden", "helper.shadow[0]"}
    assert torch.equal(before, torch.get_rng_state())


@pytest.mark.parametrize(
    "line", ["--rehearse-after=9", "--rehearse --rehearse-after=1", "--rehearse --recovery=inprocess"]
)
def test_options_that_cannot_be_rehearsed_are_refused(line):
    with pytest.raises(UsageError, match="--rehearse"):
        parse([*line.split(), __file__], {})


def test_a_data_set_with_its_own_state_may_have_any_cache():
    (rows := Declared())[0]
    found = census_of_data(rows, None)
    assert found["dataset.calls"] == sketch(1)
    assert not [it for it in found if "kept" in it]


def test_a_framework_outside_of_site_packages_is_no_part_of_the_script(monkeypatch):
    module = ModuleType("transformers.made_up")
    module.__file__ = "/src/transformers/made_up.py"
    monkeypatch.setitem(sys.modules, module.__name__, module)
    assert _is_library(vars(module))
    assert not _is_library(globals())
