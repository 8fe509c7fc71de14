"""`rdzv.epochs()` and `rdzv.batches()`. This process is the worker of each round, and the test its launcher."""

import copy
import gc
import os
import pickle
import time
import weakref
from collections import defaultdict
from functools import partial
from itertools import count, cycle, islice

import pytest
import torch
from torch.utils.data import DataLoader

import rdzv
from rdzv.api import reporting
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.check import records
from rdzv.rescue.worker.drivers.evaluations import Evaluations
from rdzv.rescue.worker.drivers.loop.place import LoopPlace
from tests.rescue.unit.worker.loop_job import BATCHES, Notes, Script
from tests.rescue.unit.worker.scripts import read_ahead
from tests.support.slow import slow


def test_without_the_flag_they_are_the_iterable_and_enumerate():
    state, epochs = rdzv.State(), range(3)
    assert rdzv.epochs(state, epochs) is epochs
    assert type(found := rdzv.batches(state, "ab")) is enumerate
    assert list(found) == [(0, "a"), (1, "b")]
    with pytest.raises(TypeError, match=r"needs an rdzv\.State"):
        rdzv.batches(epochs, state)


def test_with_the_flag_the_epochs_have_the_length_and_the_methods_of_the_iterable(job):
    epochs = rdzv.epochs(Script().state, range(2, 5))
    assert (len(epochs), epochs.index(4)) == (3, 2)


@pytest.mark.parametrize("steps", [2, 4, BATCHES, BATCHES + 1, 2 * BATCHES + 3])
def test_the_next_round_repeats_one_step_and_loads_no_skipped_sample(job, caplog, steps):
    second = job.resume(Script.by_epochs, ("begin", steps))
    assert second.trained == [divmod(it, BATCHES) for it in range(steps - 1, 3 * BATCHES)]
    assert len(second.samples.loaded) == 2 * len(second.trained)
    assert caplog.messages == [f"rdzv: resuming from the snapshot of step {steps - 1} in memory"]


def in_pairs(loader):
    batches = iter(loader)
    return (torch.cat(it) for it in zip(batches, batches, strict=True))


@pytest.mark.parametrize(
    ("wrap", "steps", "more"),
    [(lambda it: islice(it, 5), 10, 4), (read_ahead, 11, 1), (in_pairs, 6, 4), (lambda it: list(it)[:5], 10, 6)],
)
def test_a_wrapper_of_a_loader_keeps_its_place(job, caplog, wrap, steps, more):
    """`more`: the skipped batches that are loaded."""
    second = job.resume(lambda it: it.by_epochs(wrap=wrap), ("begin", steps))
    assert len(caplog.messages) == 1
    per_batch = 2 if wrap is in_pairs else 1
    assert len(second.samples.loaded) <= 2 * (per_batch * len(second.trained) + more)


@pytest.mark.parametrize("steps", [2, 3, 5])
def test_a_wrapper_that_keeps_its_batches_gets_the_skipped_ones(job, steps):
    """The generator begins its loader in the first fetch, as a loader of Accelerate does."""
    job.resume(lambda it: it.by_epochs(wrap=lambda loader: islice(cycle(read_ahead(loader)), 9)), ("begin", steps))


@pytest.mark.filterwarnings("ignore:.*set_vital")
def test_a_loader_with_a_state_loads_it(job):
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

    def make(breaks_at=None):
        script = Script(breaks_at)
        script.loader = script.state.loader = stateful(script.samples, 2, shuffle=True)
        return script

    second = job.resume(Script.by_epochs, ("begin", 10), make)
    assert len(second.samples.loaded) == 2 * len(second.trained)


@pytest.mark.parametrize("place", ["average", "after average", "evaluation", "begin"])
@pytest.mark.parametrize("kind", ["module", slow("part"), slow("tensor")])
def test_an_average_is_updated_once_wherever_the_round_breaks(job, place, kind):
    seen = Notes()

    def make(breaks_at=None):
        script = Script(breaks_at, large=torch.zeros(20_000))
        script.average = None if kind == "tensor" else copy.deepcopy(script.model)
        if kind == "part":
            script.state.model = torch.nn.ModuleDict({"trained": script.model, "average": script.average})
        else:
            script.state.average = script.average
        return script

    def run(script):
        state = script.state

        def tail():
            script.at("average")
            average = state.large if script.average is None else script.average[0].weight
            average.data.mul_(0.5).add_(script.model[0].weight.data.sum())
            script.at("after average")
            script.model.eval()
            seen.append((state.step, average.sum().item()))
            script.at("evaluation")
            script.model.train()

        script.by_epochs(tail=tail)

    assert job.resume(run, (place, 8), make).trained[0] == (1, 1)
    assert len(set(seen)) == 3 * BATCHES


class Average(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        self.copy, self.updates = copy.deepcopy(model), 0

    def update(self, model):
        self.updates += 1
        self.copy[0].weight.data.lerp_(model[0].weight.data, 1 / (1 + self.updates))


@pytest.mark.parametrize("place", ["begin", "between", "end"])
def test_averages_that_count_their_updates_survive_an_exception_after_them(job, caplog, place):
    """A collective for the log raises there."""

    def make(breaks_at=None):
        script = Script(breaks_at)
        script.state.first, script.state.second = Average(script.model), Average(script.model)
        return script

    def run(script):
        def tail():
            script.state.first.update(script.model)
            script.at("between")
            script.state.second.update(script.model)
            script.at("end")

        script.by_epochs(tail=tail)

    assert job.resume(run, (place, 8), make).trained[0] == (1, 1)
    assert len(caplog.messages) == 1


def test_an_average_that_changes_after_a_break_changes_once(job):
    def run(script):
        script.state.average = Average(script.model)
        for _ in rdzv.epochs(script.state, range(4)):
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch)
                break
            script.state.average.update(script.model)

    assert len(job.resume(run, ("begin", 3)).samples.loaded) == 4


@pytest.mark.parametrize("evaluates", [False, True])
def test_the_code_after_a_break_gets_the_original_sum_of_losses(job, caplog, evaluates):
    seen = Notes()

    def run(script):
        state = script.state
        for epoch in rdzv.epochs(state, range(2)):
            for i, batch in rdzv.batches(state, script.loader):
                loss = script.model(batch).sin().sum().item()
                script.learn(batch)
                state.total += loss
                if i == 1:
                    break
            seen.append((epoch, state.total))
            if evaluates:
                list(rdzv.batches(state, range(2)))

    job.resume(run, ("begin", 2), lambda breaks_at=None: Script(breaks_at, total=0.0))
    assert (len(set(seen)), len(caplog.messages)) == (2, 1)


def test_a_scheduler_that_follows_the_loss_gets_its_original_result(job, caplog):
    def run(script):
        schedule = script.state.schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(script.optimizer, patience=0)
        for _, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch)
            schedule.step(script.model[0].weight.sum().sin().item())
            script.trained.append(batch)

    job.resume(run, ("begin", 3))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("place", ["begin", "tail"])
def test_a_script_may_compare_the_scale_of_a_scaler_that_is_not_in_the_state(job, caplog, place):
    def run(script):
        state, scaler = script.state, torch.amp.GradScaler("cpu")
        state.schedule = torch.optim.lr_scheduler.MultiStepLR(script.optimizer, [4])
        for i, batch in rdzv.batches(state, script.loader):
            script.at("begin")
            script.optimizer.zero_grad()
            scaler.scale(script.model(batch).sin().sum() * (1 if i else torch.inf)).backward()
            before = scaler.get_scale()
            scaler.step(script.optimizer)
            scaler.update()
            state.step += 1
            script.at("tail")
            if scaler.get_scale() >= before:
                state.schedule.step()

    job.resume(run, (place, 3))
    assert len(caplog.messages) == 1


def test_a_scheduler_may_advance_before_the_update(job, caplog):
    def run(script):
        script.state.schedule = torch.optim.lr_scheduler.ExponentialLR(script.optimizer, 0.9)
        for _, batch in rdzv.batches(script.state, script.loader):
            if script.state.step:
                script.state.schedule.step()
            script.learn(batch)

    job.resume(run, ("begin", 3))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("steps", [BATCHES + 2, 2 * BATCHES + 2])
def test_an_epoch_may_add_a_group_to_the_optimizer(job, steps):
    def run(script):
        script.optimizer = script.state.optimizer = torch.optim.Adam(script.model[2].parameters(), lr=0.1)
        for epoch in rdzv.epochs(script.state, range(3)):
            if epoch == 1:
                script.optimizer.add_param_group({"params": script.model[0].parameters(), "lr": 0.01})
            for _, batch in rdzv.batches(script.state, script.loader):
                script.model.zero_grad()
                script.learn(batch)

    job.resume(run, ("begin", steps))


def test_weights_that_are_swapped_for_an_evaluation_do_no_harm(job):
    def run(script):
        def tail():
            if script.state.step == 5:
                script.model[0].weight.data.neg_()
                script.model.eval()
                script.at("evaluation")
                script.model.train()[0].weight.data.neg_()

        script.by_epochs(tail=tail)

    assert job.resume(run, ("evaluation", 5)).trained[0] == (0, 4)


@pytest.mark.parametrize("steps", [4, 5])
def test_an_optimizer_may_leave_out_steps(job, steps):
    def make(breaks_at=None):
        script = Script(breaks_at, scale=torch.nn.Parameter(torch.ones(())))
        script.state.other = torch.optim.Adam([script.state.scale], lr=0.1)
        return script

    def run(script):
        for i, batch in rdzv.batches(script.state, script.loader):
            script.learn(batch * script.state.scale)
            if i % 2:
                script.state.other.step()
                script.state.other.zero_grad()

    assert job.resume(run, ("begin", steps), make).state.step == BATCHES


def train_twice(script, *, leaves=False):
    for _ in range(2):
        for i, _ in rdzv.batches(script.state, count() if leaves else range(4)):
            script.trained.append(i)
            script.learn(torch.rand(2, 4))
            if leaves and i == 3:
                break
    script.at("after")


@pytest.mark.parametrize("leaves", [False, True])
def test_a_training_that_has_ended_repeats_one_step(job, leaves):
    assert job.resume(partial(train_twice, leaves=leaves), ("after", 8)).trained == [3, 3]


def test_a_training_whose_records_a_full_file_has_lost_repeats_one_more_step(job, monkeypatch):
    monkeypatch.setattr(records, "_place", lambda *_: 0)
    assert job.resume(train_twice, ("after", 8)).trained == [3, 2, 3]


def test_a_script_that_skips_a_finished_fold_does_not_get_its_weights(job):
    def fold(script, number):
        for _, batch in rdzv.batches(script.state, script.loader):
            script.trained.append(number)
            script.learn(batch + number)

    fold(Script(), 0)
    job.restart()
    fold(second := Script(), 1)
    assert len(second.trained) == BATCHES


def test_plain_variables_are_carried(job, caplog):
    def one_epoch(script, counter):
        total, began_at = 0.0, time.monotonic()
        for _, batch in rdzv.batches(script.state, script.loader):
            counter += 1
            script.optimizer.param_groups[0]["lr"] = 0.1 / counter
            script.learn(batch + total)
            total, began_at = total + batch.mean().item() / 9, max(began_at, time.monotonic())
        return counter, total

    def run(script):
        counter, best = 0, None
        for epoch in rdzv.epochs(script.state, range(3)):
            counter, total = one_epoch(script, counter)
            best = best or (epoch, total)
        results.append((counter, best))

    results = Notes()
    job.resume(run, ("backward", 15))
    assert (results[0], len(caplog.messages)) == (results[1], 1)


@pytest.mark.parametrize("place", ["epoch", "step", "tail"])
def test_a_checkpoint_has_the_weights_of_its_place(job, caplog, place):
    def run(script):
        def save(where):
            if place == where:
                torch.save(script.model.state_dict(), path := f"{script.state.step}.pt")
                seen.append((path, torch.load(path)["0.weight"].sum().item()))

        for _ in rdzv.epochs(script.state, range(2)):
            save("epoch")
            for _, batch in rdzv.batches(script.state, script.loader):
                save("step")
                script.learn(batch)
                save("tail")

    seen = Notes()
    job.resume(run, ("begin", 9))
    assert (len(set(seen)), len(caplog.messages)) == (len(dict(seen[:])), 1)


def test_a_save_with_a_rename_at_the_top_of_a_resumed_epoch_steps_aside(job):
    def run(script):
        for epoch in rdzv.epochs(script.state, range(2)):
            torch.save(script.model.state_dict(), "part")
            os.replace("part", f"{epoch}.pt")
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch)

    job.fail(run, Script(("begin", BATCHES + 3)))
    first = torch.load("1.pt")["0.weight"]
    assert "the top of an epoch changes part" in job.steps_aside(run, Script())
    assert torch.equal(torch.load("1.pt")["0.weight"], first)


def test_a_second_pass_of_an_epoch_gets_the_results_of_the_first(job, caplog):
    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch)
            shift = batch.mean()
            for _, batch in rdzv.batches(script.state, script.loader):
                script.learn(batch + shift)

    job.resume(run, ("backward", 3 * BATCHES + 2))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("of_loader", [False, True])
def test_a_generator_that_logs_survives_the_skipped_batches(job, caplog, of_loader):
    class Reader:
        def __init__(self):
            self.rows, self.at = torch.rand(BATCHES, 2, 4), 0

        def __iter__(self):
            while self.at < BATCHES:
                yield self.rows[self.at]
                self.at += 1

    def logged(batches, meters):
        for batch in batches:
            yield batch
            assert sum(meters["loss"]) / len(meters["loss"])

    def run(script):
        for _ in rdzv.epochs(script.state, range(2)):
            meters, script.source = defaultdict(list), script.loader if of_loader else Reader()
            for _, batch in rdzv.batches(script.state, logged(script.source, meters)):
                script.learn(batch)
                meters["loss"].append(1.0)

    job.resume(run, ("backward", BATCHES + 4))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize(("place", "answer"), [("backward", "holds"), ("tail", "holds nothing")])
def test_without_memory_a_survivor_writes_the_same_point(job, caplog, place, answer):
    job.slots = []
    second = job.resume(lambda it: it.by_epochs(tail=lambda: it.at("tail")), (place, 8))
    assert (job.answer[0], second.trained[0]) == (answer, (1, 2) if answer == "holds" else (0, 0))
    assert "a survivor writes the state at a failure" in caplog.messages[0]


@pytest.mark.parametrize("steps", [3, BATCHES, BATCHES + 2])
def test_evaluations_may_use_the_same_call_as_the_training(job, caplog, steps):
    def run(script):
        def one_pass(loader, *, trains):
            seen = 0
            for _, batch in rdzv.batches(script.state, loader):
                seen += 1
                if trains:
                    script.learn(batch)
            assert trains or seen == 2

        held_out = DataLoader(torch.ones(4, 4), 2)
        for _ in rdzv.epochs(script.state, range(2)):
            one_pass(held_out, trains=False)
            one_pass(script.loader, trains=True)
            one_pass(held_out, trains=False)

    job.resume(run, ("begin", steps))
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("wrap", [iter, read_ahead])
@pytest.mark.parametrize("own_order", [False, True])
@pytest.mark.parametrize("steps", [BATCHES + 1])
def test_an_endless_generator_loads_one_skipped_batch_of_each_epoch(job, caplog, wrap, own_order, steps):
    def make(breaks_at=None):
        script = Script(breaks_at)
        script.model[1].p = 0  # only the data set and the order draw numbers
        script.loader = script.loader if own_order else DataLoader(script.samples, 2, shuffle=True)
        return script

    def run(script):
        for i, batch in rdzv.batches(script.state, (it for _ in range(5) for it in wrap(script.loader))):
            script.trained.append(i)
            script.learn(batch)

    second = job.resume(run, ("begin", steps), make)
    assert len(second.samples.loaded) <= 2 * (len(second.trained) + steps // BATCHES + 1)
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("place", ["begin", "between"])
def test_a_gan_is_rescued_between_its_two_updates(job, caplog, place):
    def make(breaks_at=None):
        script = Script(breaks_at)
        script.state.critic = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
        script.state.other = torch.optim.Adam(script.state.critic.parameters(), lr=0.1)
        return script

    def run(script):
        state = script.state
        for i, real in rdzv.batches(state, script.loader):
            script.at("begin")
            script.trained.append(i)
            fake = script.model(torch.rand(2, 4))
            state.other.zero_grad()
            (state.critic(fake.detach()).sin() - state.critic(real).cos()).sum().backward()
            state.other.step()
            script.optimizer.zero_grad()
            script.at("between")
            state.critic(fake + torch.rand(4)).sin().sum().backward()
            script.optimizer.step()
            state.step += 1

    assert job.resume(run, (place, 3), make).trained[0] == 2 + (place == "between")
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("steps", [2, 4])
def test_an_optimizer_may_run_forward_passes_in_its_update(job, steps):
    def make(breaks_at=None):
        script = Script(breaks_at)
        script.state.optimizer = torch.optim.LBFGS(script.model.parameters(), 0.1, 4, line_search_fn="strong_wolfe")
        return script

    def run(script):
        def closure():
            script.state.optimizer.zero_grad()
            (loss := (script.model(batch) - batch.sin()).square().mean()).backward()
            return loss

        for _, batch in rdzv.batches(script.state, script.loader):  # noqa: B007  the closure uses it
            script.at("begin")
            script.state.optimizer.step(closure)
            script.state.step += 1

    job.resume(run, ("begin", steps), make)


@pytest.mark.parametrize(
    ("wrap", "name"),
    [
        (lambda it: islice(it, 3), "islice"),
        (lambda it: zip(range(3), it, strict=False), "zip"),
        (enumerate, "enumerate"),
        (iter, None),
    ],
)
def test_a_counter_around_the_batches_is_named_before_any_failure(job, caplog, wrap, name):
    script = Script()
    for _ in wrap(rdzv.batches(script.state, script.loader)):
        script.learn(torch.rand(2, 4))
    assert [it.partition("() around")[0].split()[-1] for it in caplog.messages] == [name] * bool(name)


def endless(loader):
    while True:
        yield from loader


WITH_COPIES = (cycle, lambda it: iter(list(it)))  # their first pass differs from the later ones


@pytest.mark.parametrize(
    ("steps", "begin"),
    [
        *((2 * BATCHES + 2, begin) for begin in (iter, endless, *WITH_COPIES)),
        *(slow(steps, begin) for steps in (3, BATCHES) for begin in WITH_COPIES),
    ],
)
@pytest.mark.parametrize("has_epochs", [False, True])
def test_an_iterator_in_the_body_goes_on_where_it_was(job, caplog, begin, steps, has_epochs):
    def run(script):
        loader = DataLoader(script.samples, 2, shuffle=True)
        ahead = next(batches := begin(loader))
        for _ in rdzv.epochs(script.state, range(4)) if has_epochs else [0]:
            for _ in rdzv.batches(script.state, range(5 if has_epochs else 20)):
                script.trained.append(script.state.step)
                script.learn(ahead)
                try:
                    ahead = next(batches)
                except StopIteration:
                    ahead = next(batches := iter(loader))

    assert job.resume(run, ("backward", steps)).trained[0] in (steps - 1, steps)
    assert len(caplog.messages) == 1


class Rounds:
    """Its iterator is made in a fetch."""

    def __init__(self, loader, *, rewinds):
        self.loader, self.rewinds, self.rest, self.laps = loader, rewinds, None, 0

    def __iter__(self):
        self.rest = None if self.rewinds else self.rest
        return self

    def __next__(self):
        while self.rest is None or (batch := next(self.rest, None)) is None:
            self.rest, self.laps = read_ahead(self.loader), self.laps + 1
        return batch + self.laps


def in_rounds(script, epochs, *, rewinds):
    source = Rounds(script.loader, rewinds=rewinds)
    for _ in rdzv.epochs(script.state, range(epochs)):
        for i, batch in rdzv.batches(script.state, source):
            script.trained.append(script.state.step)
            script.learn(batch)
            if i == 14:
                break


@pytest.mark.parametrize(("epochs", "steps"), [(1, 9), (2, 15), (2, 23)])
def test_an_iterable_may_keep_the_iterators_that_it_makes(job, caplog, epochs, steps):
    second = job.resume(lambda it: in_rounds(it, epochs, rewinds=epochs > 1), ("backward", steps))
    assert second.trained[0] in (steps - 1, steps)
    assert "cannot save" not in caplog.text


def test_such_an_iterator_is_named_if_the_next_epoch_goes_on_with_it(job, caplog):
    in_rounds(Script(), 2, rewinds=False)
    assert "`source.rest` (a new iterator) is not carried" in caplog.text


def test_a_new_generator_is_named_before_any_failure(job, caplog):
    script, source = Script(), endless(torch.ones(1, 2, 4))
    for _ in rdzv.batches(script.state, range(4)):
        script.learn(next(source))
        source = endless(torch.ones(1, 2, 4))
    assert "`source` (a new iterator) is not carried" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("shuffles", [False, True])
def test_a_stream_of_datasets_has_all_samples_in_later_epochs(job, shuffles):
    datasets = pytest.importorskip("datasets")

    def make(breaks_at=None):
        script = Script(breaks_at)
        stream = datasets.Dataset.from_dict({"x": torch.rand(BATCHES, 2, 4).tolist()}).to_iterable_dataset()
        script.loader = stream.shuffle(seed=0, buffer_size=3) if shuffles else stream
        script.learn = lambda row: Script.learn(script, torch.tensor(row["x"]))
        return script

    assert len(job.resume(Script.by_epochs, ("backward", 3), make).trained) == 3 * BATCHES - 2


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda it: setattr(it.state, "optimizer", None), "needs a torch optimizer"),
        (
            lambda it: setattr(it, "at", lambda _: torch.optim.SGD(it.model.parameters()).step()),
            "not in its rdzv.State",
        ),
    ],
)
def test_what_no_rescue_would_have_is_named_and_the_loop_trains(job, caplog, change, text):
    change(script := Script())
    script.by_epochs()
    assert text in caplog.text
    assert len(script.trained) == 3 * BATCHES


def test_one_iterator_for_several_epochs_trains_on_without_hooks(job, caplog):
    script, stock = Script(), DataLoader.__iter__
    batches = rdzv.batches(script.state, script.loader)
    for epoch in rdzv.epochs(script.state, range(3)):
        script.learn(next(batches)[1])
        assert (DataLoader.__iter__ is stock) == (epoch > 0)
    assert "one rdzv.batches() is used in several epochs" in caplog.text


def test_an_evaluation_is_a_phase_and_a_step_is_reported(job, monkeypatch):
    steps, phases = [], []
    monkeypatch.setattr(reporting, "report_step", lambda step, **_: steps.append(step))
    monkeypatch.setattr(Evaluations, "begin", lambda *_: phases.append(script.state.step))
    script = Script()
    script.by_epochs(tail=lambda: script.state.step == 2 and script.model.eval().train())
    assert list(filter(None, steps)) == list(range(1, 3 * BATCHES + 1))
    assert phases == [2, 6, 12, 18]


@pytest.mark.parametrize("breaks", [False, True])
@pytest.mark.parametrize("breaks_at", [("saved", 4), ("saved", 8), ("backward", 10)])
def test_a_script_without_epochs_that_loads_its_checkpoint_gets_no_earlier_epoch(job, breaks, breaks_at):
    def run(script):
        script.optimizer = script.state.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
        if os.path.exists("own.pt"):
            weights, script.state.step, random_state = torch.load("own.pt", weights_only=True)
            script.model.load_state_dict(weights)
            torch.set_rng_state(random_state)
        for _count, _epoch in enumerate(range(script.state.step // 4, 4)):
            for index, _ in rdzv.batches(script.state, range(4)):
                script.learn(torch.rand(2, 4))
                if breaks and index == 3:
                    break
            torch.save((script.model.state_dict(), script.state.step, torch.get_rng_state()), "own.pt")
            script.at("saved")
        os.remove("own.pt")
        return script.result()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launcher_link, "is_open", lambda: False)
        wanted = run(Script())
    job.fail(run, Script(breaks_at))
    assert run(Script()) == wanted


def test_a_script_can_free_its_model_after_the_loop(job):
    (script := Script()).by_epochs()
    weight = weakref.ref(script.model[0].weight.untyped_storage())
    del script
    gc.collect()
    assert weight() is None


def test_the_script_can_still_pickle_its_model(job):
    script = Script()
    script.by_epochs(tail=lambda: pickle.dumps(script.model))


@pytest.mark.parametrize("span", [1, 3])
@pytest.mark.parametrize(("old", "new"), [(2, 3), (3, 2), (4, 1), (2, 4)])
def test_at_another_world_size_no_sample_of_a_distributed_sampler_is_lost(old, new, span):
    for index in range(span, 72 // old, span):
        resumed = LoopPlace(index=index, span=span, length=72 // old).index_at(72 // new, (old, new))
        assert resumed % span == 0
        assert 0 <= index * old - resumed * new < span * new
