"""The sketches, the comparison and the verdict of a rehearsal."""

import math
from types import SimpleNamespace

import pytest
import torch

from rdzv.node.cli.options import UsageError, parse
from rdzv.node.launcher.rehearsal import comparison, verdict
from rdzv.rescue.rehearsal.census import CHUNK, census, sketch
from rdzv.rescue.rehearsal.records import Moment, Take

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


def test_other_inputs_from_loader_processes_have_their_own_cure():
    (then := take()).has_loader_processes = True
    assert "num_workers=0" in verdict.differs(difference(batch=restarted), then, 8).lines[-1]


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
