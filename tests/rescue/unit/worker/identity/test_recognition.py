"""A training is recognised by its fingerprints, and neither by its folder nor by its order."""

from collections import UserDict
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from rdzv.rescue.storage.core.recognition import COUNTER, SHARDED, Identity, Known, has_lost_record, has_twin, recognise
from rdzv.rescue.worker.identity import fingerprints

FIRST = Identity(
    output="out",
    shapes="net",
    world_size=2,
    settings={"rate": "0.3", "batch": "8"},
    details={"data": "a"},
    weights="w0",
)
SECOND = replace(FIRST, order=2, settings={"rate": "0.2", "batch": "8"}, weights="w1")


def known(identity, name="it", **more):
    return Known(name=name, identity=identity, **{"is_of_this_job": True, "is_of_this_submission": True} | more)


ENDED = known(FIRST, "ended", has_ended=True, final_weights=["w1"])


def found(new, *records, asks_newest=False):
    match = recognise(new, records, asks_newest=asks_newest)
    return match.known.name if match.is_same else None


@pytest.mark.parametrize(
    "change", [{}, {"output": "out-12:01"}, {"weights": "unseeded"}, {"script": "mended"}, {"details": {"data": "b"}}]
)
def test_a_restart_continues_its_training(change):
    assert recognise(replace(FIRST, **change), [known(FIRST)], asks_newest=False).is_own


def test_a_script_may_scale_its_settings_with_its_size():
    scaled = replace(FIRST, world_size=1, settings={"rate": "0.15", "batch": "16"})
    match = recognise(scaled, [known(FIRST)], asks_newest=False)
    assert (match.is_own, match.difference) == (True, "rate is 0.15 and not 0.3")


@pytest.mark.parametrize("size", [2, 1])
def test_a_script_that_skips_its_finished_stage_gets_the_rescue_of_the_next(size):
    new = replace(SECOND, order=1, world_size=size)
    assert found(new, ENDED, known(SECOND, "second")) == "second"
    assert found(new, ENDED) is None


def test_a_script_that_loads_the_end_of_its_second_stage_does_not_get_that_of_the_first():
    second = known(replace(FIRST, order=2, weights="w1"), "second", has_ended=True, final_weights=["w2"])
    third, new = known(replace(FIRST, order=3, weights="w2"), "third"), replace(FIRST, weights="w2")
    assert (found(new, ENDED, second), found(new, ENDED, second, third)) == (None, "third")


def test_a_counter_shows_another_training_unless_it_may_count_those_that_are_left():
    old, new = (replace(FIRST, details={f"{COUNTER}fold": it}) for it in "20")
    records = known(old, has_ended=True), known(old), known(replace(old, order=3))
    assert [found(new, it) for it in records] == [None, None, "it"]


def test_an_ended_loop_is_found_under_another_run_id():
    ended = known(replace(FIRST, output=f"/work/{'a1' * 6}/loop-0"), has_ended=True)
    assert [found(replace(FIRST, output=f"/work/{'b2' * 6}/loop-{it}"), ended) for it in (0, 1)] == ["it", None]


def test_a_script_that_repeats_its_stages_gets_each_one():
    same = known(replace(FIRST, order=2), "second")
    assert (found(FIRST, same, ENDED), found(replace(FIRST, order=2), same)) == ("ended", "second")


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"settings": {"rate": "0.1"}}, "rate is 0.1 and not 0.3"),
        ({"details": {"data": "next fold"}}, "it has other data"),
        ({"layers": "more dropout"}, "its layers have other classes or settings"),
        ({"weights": "w1"}, "it begins with the weights with which that one has ended"),
        ({"output": "member-2"}, "it has another folder"),
    ],
)
def test_another_training_does_not_get_the_end_of_this_one(change, difference):
    match = recognise(replace(FIRST, **change), [ENDED], asks_newest=False)
    assert (match.is_same, match.difference) == (False, difference)


def test_the_next_run_of_a_sweep_does_not_get_the_end_of_the_last_at_another_size():
    assert found(replace(FIRST, output="out-0.1", world_size=1, settings={"rate": "0.1"}), ENDED) is None


@pytest.mark.parametrize(
    ("then", "now"),
    [
        ("runs/2026-01-31/23-59-58", "runs/2026-02-01/00-00-09"),
        ("out/v0-20260131-235958", "out/v1-20260201-000009"),
        ("logs/version_0", "logs/version_1"),
    ],
)
def test_an_ended_training_is_found_under_a_new_time_stamp(then, now):
    ended = known(replace(FIRST, output=then), has_ended=True)
    assert found(replace(FIRST, output=now), ended) == "it"
    assert found(replace(FIRST, output=now, weights="unseeded"), ended) is None


def test_a_repeated_run_does_not_get_the_rescue_of_the_next_one():
    second = known(replace(FIRST, order=2, output="run-2/120000", weights="w2"))
    assert found(replace(FIRST, output="run-1/120500", weights="unseeded"), second) is None


def test_a_job_leaves_the_record_of_one_beside_it_alone():
    other = known(FIRST, is_of_this_job=False, has_rescue=False)
    assert (found(FIRST, other), found(FIRST, replace(other, has_rescue=True))) == (None, None)


def test_texts_count_unless_they_name_a_place():
    given = {"optimizer": "sgd", "run_name": "a", "data_dir": "b", "net": {"act": "gelu"}, "root": "/tmp"}
    assert list(fingerprints.texts_of(given)) == ["optimizer", "net.act"]


def test_a_fold_whose_end_was_not_recorded_does_not_get_the_next_fold():
    assert found(FIRST, known(replace(FIRST, order=2, details={"data": "b"}))) is None


def test_only_a_training_that_would_pass_for_a_later_one_is_its_twin():
    twin = replace(FIRST, order=2, weights="w1")
    others = SECOND, replace(twin, details={"data": "b"}), replace(twin, output="next"), replace(twin, shapes="wider")
    assert has_twin(twin, [FIRST])
    assert not any(has_twin(other, [FIRST]) for other in others)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_training_without_a_record_does_not_get_the_steps_of_its_later_twin(has_ended):
    later = known(replace(FIRST, order=2, weights="w1"), has_twin=True, has_ended=has_ended)
    assert found(FIRST, later) is None
    assert found(later.identity, later) == "it"


def test_only_a_later_training_of_the_job_shows_that_a_record_is_lost():
    assert has_lost_record(FIRST, [known(SECOND)])
    assert not has_lost_record(FIRST, [ENDED, known(SECOND)])
    assert not has_lost_record(FIRST, [known(SECOND, is_of_this_job=False)])
    assert not has_lost_record(SECOND, [ENDED])


def test_a_finished_sharded_training_may_begin_with_one_of_its_earlier_checkpoints():
    ended = known(FIRST, has_ended=True, final_weights=[SHARDED], earlier_weights=["of step 30"])
    assert found(replace(FIRST, weights="w30", first_elements="of step 30"), ended) == "it"
    assert found(replace(FIRST, weights="w36", first_elements="of its end"), ended) is None


def test_an_edit_is_not_the_reason_why_a_named_training_is_another_one():
    named = replace(ENDED, is_named=True, is_of_this_submission=False)
    match = recognise(replace(FIRST, output="out2", script="edited"), [named], asks_newest=False)
    assert (match.is_same, match.difference) == (False, "it has another folder")


@pytest.mark.parametrize("final", ["of its end", SHARDED])
@pytest.mark.parametrize(("call", "wanted"), [("", "second"), ("line 2", "second"), ("line 1", "first")])
def test_a_loop_that_begins_with_a_checkpoint_of_a_finished_one_is_told_by_its_call(final, call, wanted):
    first = replace(FIRST, output="/0123456789ab/loop-1", call="line 1")
    best = replace(first, weights="best", first_elements="best")
    ended = known(first, "first", has_ended=True, final_weights=[final], earlier_weights=["best"])
    second = known(replace(best, output="/0123456789ab/loop-2", order=2, call="line 2"), "second")
    assert found(replace(best, call=call), ended, second) == wanted


@pytest.mark.parametrize(
    ("call", "details", "wanted"),
    [("fold 1", {f"{COUNTER}fold": "1"}, "it"), ("fold 0", {f"{COUNTER}fold": "1"}, None), ("fold 1", {}, None)],
)
def test_a_finished_loop_after_a_skipped_one_is_told_by_its_turn(call, details, wanted):
    second = replace(FIRST, output="/0123456789ab/loop-1", order=2, call="fold 1", details=details)
    again = replace(second, output="/0123456789ab/loop-0", order=1, call=call, weights="of its checkpoint")
    assert found(again, known(second, has_ended=True)) == wanted


def test_a_new_trial_with_folds_does_not_get_the_end_of_a_skipped_one():
    fold = replace(FIRST, output="/0123456789ab/loop-0", call="fold 0", details={f"{COUNTER}fold": "0"})
    first_trial = known(replace(fold, settings={"lr": "0.1"}), has_ended=True)
    new = replace(fold, settings={"lr": "0.01"})
    second_trial = known(replace(new, output="/0123456789ab/loop-2", order=3), has_ended=True)
    assert found(new, first_trial, second_trial) is None


def test_a_script_may_skip_a_twin_that_has_a_record():
    later = known(replace(FIRST, order=2, weights="w1"), has_twin=True)
    assert found(replace(FIRST, weights="w1"), ENDED, later) == "it"


@pytest.mark.parametrize(
    ("output", "call", "wanted"),
    [("out-2", "", None), ("out-2", "trial 1", None), ("out-2", "trial 2", "second"), ("next", "", "second")],
)
def test_a_finished_training_in_a_new_folder_does_not_get_the_steps_of_the_next(output, call, wanted):
    first = replace(FIRST, output="out-1", call=call and "trial 1")
    second = replace(FIRST, output="next", order=2, call=call and "trial 2")
    records = known(first, has_ended=True), known(second, "second")
    assert found(replace(FIRST, output=output, call=call), *records) == wanted


def test_a_finished_training_with_a_new_length_does_not_get_the_steps_of_the_next():
    second = known(replace(estimating(21), order=2, call="the next line"), "second")
    assert found(estimating(21), known(estimating(20), has_ended=True), second) is None


def test_the_text_of_the_script_counts_for_a_new_submission():
    old, edited = known(FIRST, is_of_this_submission=False), replace(FIRST, script="edited")
    assert recognise(FIRST, [old], asks_newest=False).is_own
    match = recognise(edited, [old], asks_newest=False)
    assert (match.is_own, match.difference) == (False, "its script was edited")


def test_an_edited_script_continues_the_training_that_the_user_names():
    old, edited = known(FIRST, is_of_this_submission=False, is_named=True), replace(FIRST, script="edited")
    match = recognise(edited, [old], asks_newest=False)
    assert (match.is_own, match.difference) == (True, "its script was edited")
    other = replace(edited, settings={"rate": "0.1"})
    assert (found(other, old), found(other, old, asks_newest=True)) == (None, "it")


def test_a_later_job_gets_other_settings_only_if_it_asks_for_the_newest():
    old, new = known(FIRST, is_of_this_job=False), replace(FIRST, settings={"rate": "0.1"})
    assert (found(new, old), found(new, old, asks_newest=True)) == (None, "it")
    assert found(replace(FIRST, output="other"), old, asks_newest=True) is None


def test_a_later_job_that_skips_the_finished_stage_gets_the_rescue_of_the_next():
    records = replace(ENDED, is_of_this_job=False), known(SECOND, "second", is_of_this_job=False)
    assert found(replace(SECOND, order=1), *records, asks_newest=True) == "second"
    assert found(FIRST, *records, asks_newest=True) == "ended"


def test_names_paths_and_times_are_no_settings():
    given = {"lr": 0.1, "run_name": "a", "stamp": 1.8e9, "local_rank": 3, "lora_rank": 8, "net": {"betas": (0.9, 0.99)}}
    assert fingerprints.settings_of(given) == {"lr": "0.1", "lora_rank": "8", "net.betas": "(0.9, 0.99)"}


def test_a_value_that_cannot_be_resolved_is_no_setting():
    class Configuration(UserDict):
        def __getitem__(self, name):
            return 1 / self.data[name]

    given = Configuration(missing=0, lr=10)
    assert fingerprints.settings_of(given) == {"lr": "0.1"}
    assert fingerprints.settings_of({"net": given}) == {"net.lr": "0.1"}


def test_layers_differ_by_their_classes_and_numbers():
    def net(rate=0.1, activation=torch.nn.ReLU):
        return torch.nn.Sequential(torch.nn.Linear(2, 2), activation(), torch.nn.Dropout(rate))

    nets = [net(), net().eval(), net(rate=0.2), net(activation=torch.nn.Tanh)]
    first, same, *others = map(fingerprints.of_layers, nets)
    assert (first == same, first in others) == (True, False)


class Files(Dataset):
    def __init__(self, paths):
        self.paths, self.epoch = paths, np.random.rand()

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, _):
        raise AssertionError("reading a sample may change the data set")


@pytest.mark.parametrize(
    "make",
    [
        lambda rows: [{"x": torch.tensor([it])} for it in rows],
        lambda rows: Subset(Files(["a"] * 1000), np.array(rows)),
        lambda rows: DataLoader(TensorDataset(torch.tensor(rows))),
        lambda rows: {"only": DataLoader(Files(list(map(str, rows))))},
    ],
)
def test_neighbouring_folds_have_other_data(make):
    def fold(number):
        return fingerprints.of_data(make([it for it in range(1000) if it // 50 != number]))

    assert fold(3) == fold(3) != fold(4)


def estimating(steps, **settings):
    return replace(FIRST, call="line 9", settings={**FIRST.settings, "max_steps": str(steps), **settings})


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [(20, 22, True), (20, 18, True), (20, 23, False), (1000, 950, True), (1000, 1051, False), (1, -1, False)],
)
def test_an_estimated_length_may_differ_by_two_steps_or_a_twentieth(old, new, is_same):
    match = recognise(estimating(new), [known(estimating(old))], asks_newest=False)
    assert (match.is_own, match.estimates) == (is_same, {"max_steps": old} if is_same else {})


def test_a_warm_up_may_move_only_with_the_estimate():
    old = known(estimating(1000, warmup_steps="100"))
    match = recognise(estimating(1025, warmup_steps="102"), [old], asks_newest=False)
    assert match.estimates == {"max_steps": 1000, "warmup_steps": 100}
    assert found(estimating(1025, warmup_steps="104"), old) is None
    assert found(estimating(1025, warmup_steps="100", batch="9"), old) is None


@pytest.mark.parametrize("change", [{"order": 2}, {"output": "b"}, {"call": "line 12"}, {"details": {"data": "b"}}])
def test_another_stage_of_about_the_same_length_is_another_training(change):
    assert found(replace(estimating(21), **change), known(estimating(20))) is None


@pytest.mark.parametrize("change", [{"has_ended": True}, {"is_of_this_submission": False}])
def test_only_an_interrupted_training_of_this_submission_keeps_its_length(change):
    assert found(estimating(21), known(estimating(20), **change)) is None


@pytest.mark.parametrize("batch", ["8", "16"])
def test_a_resized_training_keeps_its_estimate_too(batch):
    new = replace(estimating(30, batch=batch), world_size=1)
    match = recognise(new, [known(estimating(29))], asks_newest=False)
    assert (match.is_own, match.estimates) == (True, {"max_steps": 29})


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize(
    "name",
    [
        *("max_steps", "hparams.total_steps", "training.steps", "max_epochs", "num_train_epochs", "warmup_steps"),
        *("lr_scheduler_kwargs", "max_grad_norm", "training.max_norm", "gradient_clip_val", "bf16"),
    ],
)
def test_a_resize_explains_no_setting_that_a_restore_leaves_alone(name, has_ended):
    old = known(replace(FIRST, call="line 9", settings={name: "100"}), has_ended=has_ended)
    match = recognise(replace(old.identity, world_size=1, settings={name: "200"}), [old], asks_newest=False)
    assert (match.is_same, match.difference) == (False, f"{name} is 200 and not 100")


@pytest.mark.parametrize("name", ["learning_rate", "gradient_accumulation_steps", "optimizer.warmup_steps"])
def test_a_resized_training_of_the_same_length_may_scale_what_a_restore_sets_back(name):
    new = replace(estimating(20, **{name: "2"}), world_size=1)
    assert recognise(new, [known(estimating(20, **{name: "1"}))], asks_newest=False).is_own


def test_the_training_with_the_same_length_comes_first():
    moved = known(replace(estimating(21), order=2), "moved")
    assert found(estimating(21), known(estimating(20)), moved) == "moved"
