"""A change in data that is too large for each step is carried or named. No rescue that lacks it is used."""

# ruff: noqa: F811
from functools import reduce
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.state import changes
from tests.unit.loop_job import Script, job  # noqa: F401  a fixture
from tests.unit.test_rescue_worker import worker  # noqa: F401  a fixture

NAMED = "cannot save this training: `rows` gets a change deep inside one of its items"
LARGE = {
    "array": lambda: np.ones(4_000_000),
    "list": lambda: [1.0] * 300_000,
    "weight": lambda: torch.nn.Parameter(torch.ones(9999), requires_grad=False),
    "table": lambda: pd.Series(np.ones(4_000_000)),
    "rows": lambda: [[1.0] * 900 for _ in range(300)],
    "arrays": lambda: [np.ones(9) for _ in range(900)][::-1],
}


def with_change(make, at):
    def run(script):
        table = make()
        for i, _ in rdzv.batches(script.state, range(20)):
            row = table[-2] if type(table) is list and type(table[0]) is not float else table
            script.trained.append(i)
            script.learn(torch.rand(2, 4) * row[7])
            if i == at:
                (row.data if torch.is_tensor(row) else row)[7] = 0.5

    return run


@pytest.mark.parametrize(
    "make",
    [
        lambda: np.ones(100_000),
        lambda: [1.0] * 10_000,
        lambda: dict.fromkeys(range(10_000), 1.0),
        lambda: [[1.0] * 9 for _ in range(1000)],
    ],
)
def test_a_first_change_of_one_element_is_carried_between_two_audits(job, make):
    job.resume(with_change(make, 10), ("backward", 11))


@pytest.mark.parametrize("kind", LARGE)
def test_a_survivor_finds_the_change_that_a_rescue_lacks(job, caplog, kind):
    job.fail(run := with_change(LARGE[kind], 9), Script(("backward", 10)))
    run(second := Script())
    assert "the rescue of step 10 may lack the first change of `table" in caplog.text
    assert second.trained[0] == 0


@pytest.mark.parametrize("kind", LARGE)
def test_a_change_that_was_found_late_is_carried_from_then_on(job, kind):
    assert job.resume(with_change(LARGE[kind], 9), ("backward", 18)).trained[0] == 18


def test_a_first_change_that_each_step_would_see_raises_no_doubt(job):
    def run(script):
        array, tensor, items = np.ones(4_000_000), torch.ones(4_000_000), [1] * 300_000
        for i, _ in rdzv.batches(script.state, range(14)):
            if i == 10:
                array *= 2
                tensor[7], items[:] = 2, [2]
            script.learn(torch.rand(2, 4) * array[7] * tensor[7] * items[0])

    job.resume(run, ("backward", 10))


def test_all_elements_of_a_huge_array_are_compared(job, monkeypatch):
    monkeypatch.setattr(changes, "SUMMED_BYTES", 1000)
    job.resume(with_change(lambda: np.ones(100_000), 10), ("backward", 11))


@pytest.mark.parametrize("make", [np.zeros, torch.zeros, lambda count: [0] * count])
def test_each_step_may_change_another_one_of_many_rows(job, make):
    def run(script):
        rows = [make(300) for _ in range(400)]
        for i, _ in rdzv.batches(script.state, range(14)):
            rows[-1 - i][7] = 1
            script.learn(torch.rand(2, 4) * sum(it[7] for it in rows[-14:]))

    job.resume(run, ("backward", 11))


@pytest.mark.parametrize(
    ("make", "change"),
    [
        (lambda: {"seen": 0}, lambda it: it.update(seen=1)),
        (lambda: {"label": "cat"}, lambda it: it.update(label="dog")),
        (dict, lambda it: it.update(label=3)),
        (lambda: ("a", {"losses": []}), lambda it: it[1]["losses"].append(1)),
        (lambda: SimpleNamespace(mean=np.zeros(2)), lambda it: it.mean.fill(1)),
        (lambda: torch.zeros(2, dtype=torch.int8), lambda it: it.add_(1)),
    ],
)
def test_a_change_inside_an_item_of_a_long_list_is_named(job, caplog, make, change):
    script, rows = Script(), tuple(make() for _ in range(4200))
    for i, batch in rdzv.batches(script.state, script.loader):
        script.learn(batch)
        change(rows[i + 77])
    assert NAMED in caplog.text


def test_a_change_at_the_end_of_a_long_chain_is_named(job, caplog):
    script, chain = Script(), reduce(lambda it, _: SimpleNamespace(next=it), range(30), [])
    for _, batch in rdzv.batches(script.state, script.loader):
        script.learn(batch)
        reduce(getattr, ["next"] * 30, chain).append(1)
    assert "cannot save this training: `chain.next.next" in caplog.text


def with_cache(script, change=id):
    def decode(found):
        for it in found:
            it.update(ids=list(it["text"].encode()), length=1)
        return torch.tensor([[it["ids"][0] / 99] * 4 for it in found])

    totals = {"steps": 0}
    rows = [{"text": str(at), "totals": totals} for at in range(4200)]
    for i, batch in rdzv.batches(script.state, DataLoader(rows, 2, sampler=range(20), collate_fn=decode)):
        script.learn(batch)
        totals["steps"] += 1
        change(rows[i])


def test_a_loader_may_keep_what_it_has_decoded_in_its_rows(job, caplog):
    job.resume(with_cache, ("backward", 6))
    assert len(caplog.messages) == 1


def test_a_change_beside_such_a_cache_is_named(job, caplog):
    with_cache(Script(), lambda it: it.update(label=1))
    assert NAMED in caplog.text


class Caching:
    def __init__(self, cache, noise):
        self.cache, self.noise = cache, noise

    def __len__(self):
        return 12

    def __getitem__(self, at):
        if (self.cache.get(at) if type(self.cache) is dict else self.cache[at]) is None:
            self.cache[at] = {"x": torch.arange(4) * at / 9 + self.noise()}
        return self.cache[at]["x"]


@pytest.mark.parametrize("make", [dict, lambda: [None] * 12])
@pytest.mark.parametrize("noise", [None, "global", "own"])
def test_a_cache_is_left_out_unless_it_has_random_numbers(job, make, noise):
    def run(script):
        own = torch.Generator().manual_seed(1) if noise == "own" else None
        data = Caching(make(), lambda: torch.rand(4, generator=own) if noise else 0)
        for _ in rdzv.epochs(script.state, range(3)):
            for _, batch in rdzv.batches(script.state, DataLoader(data, 2)):
                script.trained.append(repr(data.cache).count("tensor"))
                script.learn(batch)

    assert (job.resume(run, ("backward", 8)).trained[0] == 12) == bool(noise)


@pytest.mark.parametrize("make", [lambda: {0: None}, lambda: [None]])
def test_the_last_batch_is_no_cache(job, make):
    def run(script):
        def mixed(rows):
            last[0] = torch.stack(rows) + (0 if last[0] is None else last[0] / 2)
            return last[0]

        last = make()
        for _, batch in rdzv.batches(script.state, DataLoader(torch.rand(16, 4), 2, collate_fn=mixed)):
            script.learn(batch)

    job.resume(run, ("backward", 6))


def test_thousands_of_new_objects_are_named_for_their_cost(job, caplog):
    script, memory = Script(), {}
    for i, batch in rdzv.batches(script.state, [torch.rand(2, 4)] * 4):
        memory |= {at: [batch + 1] if at == 0 else [i] for at in range(4200)} if i == 0 else {}
        script.learn(batch)
    assert [it.split("`")[:2] for it in caplog.messages] == [
        ["rdzv: each step copies thousands of objects in ", "memory"]
    ]
