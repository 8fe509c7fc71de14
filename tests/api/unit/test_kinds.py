"""One table of folders against all users of the rule "What a save is": the watcher, the search and `--resume-args`."""

from __future__ import annotations

import io
import os
import pickle
from types import SimpleNamespace

import pytest
import torch

import rdzv
from rdzv.api.checkpoints import latest, record
from rdzv.api.checkpoints.content import Content, describe
from rdzv.api.checkpoints.names import Ambiguous
from rdzv.api.checkpoints.written import Written, inspect
from rdzv.node.launcher.resume_args import choose
from rdzv.node.launcher.watch.save_entries import entries_of
from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpoints

W = {"layer.weight": torch.ones(2)}
OPT = {"state": {}, "param_groups": []}
DATA = {"ids": torch.arange(2), "vectors": torch.ones(2)}
TORN = b"PK"
NO_SHARDS = pickle.dumps(SimpleNamespace(storage_data={}))
NO_TENSORS = (2).to_bytes(8, "little") + b"{}"
JOB = record.Job("uid", "job", "command", ["train.py"])


def whole(**more):
    return {"model": W, "optimizer": OPT, **more}


def lightning(step, **more):
    return {"pytorch-lightning_version": "2", "global_step": step, "state_dict": W, "lr_schedulers": [], **more}


def diffusers(step):
    files = {"unet/diffusion_pytorch_model.bin": W, "optimizer.bin": OPT, "random_states_0.pkl": {"step": 0}}
    return {f"checkpoint-{step}/{name}": value for name, value in files.items()}


def two_files(step):
    return {f"step-{step}/model.pt": W, f"step-{step}/optimizer.pt": OPT}


def in_steps(folder, files, steps=(9, 10)):
    return [{f"{folder.format(step)}/{name}": value for name, value in files.items()} for step in steps]


class Cut(dict):
    """The files of a save whose worker has died before its next step."""


class Old(dict):
    """It is saved in the format of torch before 1.6."""


class Settings(dict):
    """A script's own kind of dictionary."""


# Scripts' own layouts, with names that Accelerate and Trainer use too.
OWN_BIN = {"model.bin": W, "optimizer.bin": OPT}
RUN_SQUAD = {"pytorch_model.bin": W, "training_args.bin": {"lr": 1}, "optimizer.pt": OPT, "scheduler.pt": {"epoch": 1}}
OWN_JSON = {"model.pt": W, "optimizer.pt": OPT, "trainer_state.json": b"{}"}


def case(name, saves, right, *, near=..., named=...):
    """`saves`: in their order, each with its files. `right`: for `{}` in the job that has saved them. `near`: without
    a record. `named`: in the status. None: there is no checkpoint."""
    return pytest.param(saves, right, right if near is ... else near, right if named is ... else named, id=name)


CASES = [
    case(
        "state_and_weights",
        [{"train_state.pt": whole(epoch=n), f"model_epoch_{n}.pt": W} for n in (1, 2, 3)],
        "train_state.pt",
    ),
    case(
        "last_and_epochs",
        [{"last.pt": whole(epoch=n), f"epoch_{n}.pt": {"model": W, "epoch": n}} for n in (1, 2)],
        "last.pt",
    ),
    case("named_as_a_tag", [{"latest": whole(step=n)} for n in (1, 2)], "latest"),
    case("adapter", [{"adapter.pt": {"q.lora_A": torch.ones(2)}}] * 2, "adapter.pt", near=None),
    case("rare_state", [{"last.pt": whole(step=5)}, *({f"step_{n}.pt": W} for n in range(6, 60))], "last.pt"),
    case("best_weights", [{"last.ckpt": whole(epoch=3)}, {"best.ckpt": {"model": W, "epoch": 3}}], "last.ckpt"),
    case("nemo", [{"epoch=3-last.ckpt": lightning(3), "epoch=3-last-EMA.ckpt": lightning(3)}], "epoch=3-last.ckpt"),
    case(
        "lightning_best", [{"last.ckpt": lightning(3)}, {"best-avg_loss=1.ckpt": lightning(4)}], "best-avg_loss=1.ckpt"
    ),
    case("lightning_weights", [{"last.ckpt": lightning(3, lr_schedulers=None)}], None),
    case("pair", [{f"model_{n}.ckpt": W, f"optimizer_{n}.ckpt": OPT} for n in (2, 3)], "model_3.ckpt"),
    case("fairseq", [{"checkpoint_last.pt": whole()}, {"avg_last_2_checkpoint.pt": whole()}], "checkpoint_last.pt"),
    case(
        "stages", [{f"stage{s}_epoch{n}.pt": whole(epoch=n)} for s, n in ((1, 4), (1, 5), (2, 2))], "stage2_epoch2.pt"
    ),
    case(
        "side_files",
        [{"step_1.pt": W}, {"preds_step50.pt": DATA, "swa_last.pt": W, "nan_debug_step_1137.pt": whole()}],
        "step_1.pt",
    ),
    case(
        "only_side_files",
        [{"embeddings/step_1.pt": DATA, "preds_step50.pt": DATA, "step-3.pt": torch.ones(1), "ema.pt": W}],
        None,
    ),
    case("embeddings", [{"last.pt": whole()}, {"step_6.pt": DATA}], "last.pt"),
    case("settings", [{"args.pt": {"model": {"name": "resnet"}}}], None),
    case("tuple", [{"anything.bin": (3, W, OPT)}], "anything.bin"),
    case("module", [{"epoch_1.pth": torch.nn.Linear(1, 1)}], "epoch_1.pth"),
    case("trained_weights", [{"model.pt": {"model": W, "step": 5}}], "model.pt", near=None),
    case("only_best_weights", [{"best.pt": W}], "best.pt", near=None, named=None),
    case("only_best_state", [{"best.pt": whole()}], "best.pt"),
    case("diffusers", [diffusers(10), diffusers(20)], "checkpoint-20"),
    case("diffusers_begun", [diffusers(10), Cut([*diffusers(20).items()][:2])], "checkpoint-10"),
    case(
        "torchtune",
        [{"epoch_1/model.bin": W, "recipe_state/recipe_state.pt": {"optimizer": OPT}}],
        "recipe_state/recipe_state.pt",
    ),
    case(
        "ultralytics",
        [{"weights/last.pt": whole(epoch=2), "weights/best.pt": whole(epoch=2)}],
        "weights/last.pt",
        near=None,
    ),
    case(
        "hydra",
        [{f"2027-01-08/10-00-0{n}/checkpoints/step-{n}.pt": whole(step=n)} for n in (1, 2)],
        "2027-01-08/10-00-02/checkpoints/step-2.pt",
        near=None,
    ),
    case("file_in_step_folder", [{f"checkpoint-{n}/state.pt": whole()} for n in (9, 10)], "checkpoint-10/state.pt"),
    case("files_in_step_folder", [two_files(9), two_files(10)], "step-10"),
    case("step_folder_begun", [two_files(9), {"step-10/model.pt": W}], "step-9"),
    case("step_folder_torn", [two_files(9), {"step-10/model.pt": W, "step-10/optimizer.pt": TORN}], "step-9"),
    case(
        "files_in_last",
        [{"last/model.safetensors": NO_TENSORS, "last/net.bin": W, "last/optimizer.pt": OPT}],
        "last",
        named="last/net.bin",
    ),
    case("files_in_the_folder", [{"model.pt": W, "optimizer.pt": OPT}], ".", named="model.pt"),
    case("ranks_in_step_folder", [{f"step-5/rank{rank}.pt": whole() for rank in (0, 1)}], "step-5"),
    case("folder_for_each_rank", [{f"step-5/rank{rank}/state.pt": whole() for rank in (0, 1)}], "step-5"),
    case("ranks", [{f"ckpt_step5_rank{rank}.pt": whole() for rank in (0, 1)}], Ambiguous, named="ckpt_step5_rank0.pt"),
    case(
        "two_models",
        [{"G_step5.pth": whole(more=torch.ones(999)), "D_step5.pth": whole()}],
        Ambiguous,
        named="G_step5.pth",
    ),
    case(
        "two_series",
        [{"warm_epoch5.pt": whole(epoch=5)}, {"tune_epoch2.pt": whole(epoch=2)}],
        Ambiguous,
        named="tune_epoch2.pt",
    ),
    case(
        "mixture",
        [{"model.pt": {"model": W, "step": 4}, "optimizer.pt": {"optimizer": OPT, "step": 1}}],
        Ambiguous,
        named=None,
    ),
    case("torn_side_file", [{"model.pt": W, "optimizer.pt": OPT}, {"best.pt": TORN}], ".", named="model.pt"),
    case("torn_optimizer", [{"model.pt": W, "optimizer.pt": TORN}], None),
    case("numbered_run", [{"3/last.pt": whole(step=70)}], "3/last.pt", near=Ambiguous),
    case("numbered_step", [{"70/state.pt": whole(step=70)}], "70/state.pt"),
    case("without_collectives", [{"step-5/__0_0.distcp": b"", "step-5/__0.metadata": NO_SHARDS}], "step-5"),
    case(
        "two_sharded_parts",
        [{f"step-5/{part}/{name}": NO_SHARDS for part in ("model", "optim") for name in ("__0_0.distcp", ".metadata")}],
        "step-5",
    ),
    case("optimizer_alone", [{"step-20/optimizer.pt": OPT, "step-20/scheduler.pt": {"last_epoch": 1}}], None),
    case("deepspeed_begun", [{"global_step5/zero_pp_rank_0_mp_rank_00_optim_states.pt": {"base": OPT}}], None),
    case("trainer_begun", [Cut({"checkpoint-5/optimizer.pt": OPT, "checkpoint-5/training_args.bin": W})], None),
    case("accelerate_begun", [Cut(*in_steps("step-{}", OWN_BIN, [9]))], None),
    case("own_bin", in_steps("step-{}", OWN_BIN), "step-10", named="step-10/model.bin"),
    case("one_own_bin", in_steps("step-{}", OWN_BIN, [9]), "step-9", near=None, named="step-9/model.bin"),
    case("own_bin_in_last", in_steps("last", OWN_BIN), "last", near=None, named="last/model.bin"),
    case(
        "own_bin_torn",
        [*in_steps("step-{}", OWN_BIN, [9]), Cut({"step-10/model.bin": W, "step-10/optimizer.bin": TORN})],
        "step-9",
        named="step-9/model.bin",
    ),
    case(
        "run_squad",
        in_steps("run/checkpoint-{}", RUN_SQUAD),
        "run/checkpoint-10",
        near=None,
        named="run/checkpoint-10/pytorch_model.bin",
    ),
    case(
        "own_json_begun",
        [*in_steps("checkpoint-{}", OWN_JSON), Cut(*in_steps("checkpoint-{}", RUN_SQUAD, [11]))],
        "checkpoint-10",
        named="checkpoint-10/model.pt",
    ),
    case("own_ckpt_folder", in_steps("step-{}.ckpt", OWN_BIN), "step-10.ckpt", named="step-10.ckpt/model.bin"),
    case("recovery", [{"recovery-0-50.pth.tar": whole()}], None),
    case("named_recovery", [{"recovery.pt": whole()}], "recovery.pt"),
    case("old_format", [{"state.pth": Old(whole()), "epoch_3.pt": Old(W)}], "state.pth"),
    case("own_dictionary", [{"state.pth": Settings(whole())}], "state.pth"),
    case("number_first", [{f"{n}_net.pth": W, f"{n}_optim.pth": OPT} for n in (9, 10)], "10_net.pth"),
    case("guided_diffusion", [{f"model{n:06}.pt": W, f"opt{n:06}.pt": OPT} for n in (9, 10)], "model000010.pt"),
    case("temporary", [{".last.pt.tmp": whole()}], None),
    case("opt_125m", [{"opt-125m-step20.pt": whole()}, {"opt-125m-step40.pt": TORN}], "opt-125m-step20.pt"),
    case(
        "no_suffix", [{"checkpoint_20": whole(), "data.zip": b"PK\3\4", "last_checkpoint": b"/text"}], "checkpoint_20"
    ),
    case("any_bytes", [{os.fsdecode(b"mod\xe8le_step1.pt"): whole()}], os.fsdecode(b"mod\xe8le_step1.pt")),
]


def watch(folder, saves):
    """Write the saves, and return the record that a launcher makes of them."""
    known = NO_CHECKPOINTS
    for mark, files in enumerate(saves, 1):
        calls = []
        for at, (name, value) in enumerate(files.items()):
            (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
            if isinstance(value, Old):
                torch.save(dict(value), path, _use_new_zipfile_serialization=False)
            else:
                path.write_bytes(value) if isinstance(value, bytes) else torch.save(value, path)
            os.utime(path, (100 * mark + at,) * 2)
            content = Content(has_weights=value is TORN) if isinstance(value, bytes) else describe(value)
            calls.append(Written(str(path), content=content, has_failed=value is TORN))
        entries = entries_of(
            inspect(calls, has_gone_on=not isinstance(files, Cut)),
            Checkpoint(path="", round=1, mark=mark, world_size=1),
        )
        known = known.merge(Checkpoints(saved=entries))
    return known


def outcome(folder, find):
    try:
        return ((path := find()) and os.path.relpath(path, folder)) or None
    except Ambiguous:
        return Ambiguous


@pytest.mark.parametrize(("saves", "right", "near", "named"), CASES)
def test_what_a_save_is(tmp_path, saves, right, near, named):
    (folder := tmp_path / "out").mkdir()
    known = watch(folder, saves)
    assert outcome(folder, lambda: known.newest and known.newest.path) == named
    assert outcome(folder, lambda: rdzv.latest_checkpoint(folder)) == near
    assert outcome(folder, lambda: choose(folder, latest.Search(), JOB, NO_CHECKPOINTS).path) == near
    assert outcome(folder, lambda: choose(folder, latest.Search(), JOB, known).path) == right
    if right is Ambiguous and named is not None:
        assert choose(folder, latest.Search(needs_path=False), JOB, known).path


def test_the_first_file_of_a_step_whose_worker_has_died_is_no_checkpoint(tmp_path):
    (path := tmp_path / "checkpoint-5/unet/model.bin").parent.mkdir(parents=True)
    torch.save(W, path)
    found, common = inspect([Written(str(path), content=describe(W))]), Checkpoint(path="", mark=5)
    assert [len(entries_of(found, common, is_cut=is_cut)) for is_cut in (False, True)] == [1, 0]


def test_what_is_left_of_a_removed_save_of_a_framework_is_no_own_layout(tmp_path):
    known = watch(tmp_path, [diffusers(10)])
    (tmp_path / "checkpoint-10/random_states_0.pkl").unlink()
    assert not choose(tmp_path, latest.Search(), JOB, known).path


def test_a_finished_save_of_a_framework_shows_that_its_series_has_no_own_layout(tmp_path):
    whole_one = in_steps("step-{}", OWN_BIN | {"random_states_0.pkl": {"step": 0}}, [2])
    known = watch(tmp_path, [*in_steps("step-{}", OWN_BIN, [1]), *whole_one, Cut(*in_steps("step-{}", OWN_BIN, [3]))])
    assert choose(tmp_path, latest.Search(), JOB, known).path == str(tmp_path / "step-2")


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.int8])
def test_a_torn_file_of_the_old_format_is_skipped(tmp_path, dtype):
    state = whole(net=torch.nn.Linear(1, 1), more=torch.ones(50, dtype=dtype))
    torch.save(state, buffer := io.BytesIO(), _use_new_zipfile_serialization=False)
    (tmp_path / "step-1.pt").write_bytes(data := buffer.getvalue())
    for size in (20, len(data) // 2, len(data) - 1):
        (tmp_path / "step-2.pt").write_bytes(data[:size])
        assert rdzv.latest_checkpoint(tmp_path) == f"{tmp_path}/step-1.pt"


class Network:
    class Settings:
        pass


@pytest.mark.parametrize("is_zip", [True, False])
def test_a_checkpoint_with_an_object_of_a_nested_class_is_whole(tmp_path, is_zip):
    torch.save(whole(settings=Network.Settings()), tmp_path / "step-1.pt", _use_new_zipfile_serialization=is_zip)
    assert rdzv.latest_checkpoint(tmp_path) == f"{tmp_path}/step-1.pt"


def test_only_a_few_files_of_a_long_series_are_opened(tmp_path, monkeypatch):
    watch(tmp_path, [{"step-0.pt": whole()}])
    for step in range(1, 500):
        (tmp_path / f"step-{step}.pt").write_bytes((tmp_path / "step-0.pt").read_bytes() if step < 400 else TORN)
    assert rdzv.latest_checkpoint(tmp_path) == f"{tmp_path}/step-399.pt"
    for step in range(400, 500):
        (tmp_path / f"step-{step}.pt").unlink()
    opened, stock = [], latest.layouts.files.read_torch
    monkeypatch.setattr(latest.layouts.files, "read_torch", lambda path: opened.append(path) or stock(path))
    assert rdzv.latest_checkpoint(tmp_path) == f"{tmp_path}/step-399.pt"
    assert len(opened) <= 2 * latest.NEWEST
