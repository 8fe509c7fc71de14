"""rdzv.latest_checkpoint() with states that random kills rarely leave. tests/api/e2e runs it with the real trainers."""

import errno
import json
import os
import pickle
import random
import shutil
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import rdzv
from rdzv.api.checkpoints import files

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def latest(directory):
    found = rdzv.latest_checkpoint(directory)
    return found and Path(found).name


def trainer(directory, step, ranks=2, **arguments):
    folder = directory / f"checkpoint-{step}"
    folder.mkdir()
    for name in ("pytorch_model.bin", "optimizer.pt", "scheduler.pt", *(f"rng_state_{i}.pth" for i in range(ranks))):
        torch.save(torch.ones(3), folder / name)
    saved = SimpleNamespace(distributed_state=SimpleNamespace(num_processes=ranks), **arguments)
    torch.save(saved, folder / "training_args.bin")
    (folder / "trainer_state.json").write_text(json.dumps({"global_step": step, "save_steps": 5}))
    return folder


def lightning(path, step, **more):
    torch.save({"global_step": step, "pytorch-lightning_version": "2.6", "lr_schedulers": [], **more}, path)


def sharded(folder):
    import torch.distributed.checkpoint as dcp  # takes seconds, which each process of pytest would pay at the top

    dcp.save({"weights": torch.ones(3)}, checkpoint_id=folder)
    return folder


def test_other_files_are_no_checkpoints(tmp_path, caplog):
    assert latest(tmp_path / "absent") is None
    (tmp_path / "runs").mkdir()
    torch.save(1, tmp_path / "model.pt")
    sharded(tmp_path / "step-3.tmp")
    assert latest(tmp_path) is None
    assert "rdzv" not in caplog.text


@pytest.mark.parametrize("path", ["", "s3://bucket/run"])
def test_a_path_that_cannot_be_listed_does_not_restart_the_training(path):
    with pytest.raises(ValueError, match="mounted file system"):
        latest(path)


def test_a_read_error_is_raised(tmp_path):
    (trainer(tmp_path, 5) / "scaler.pt").symlink_to("scaler.pt")
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        latest(tmp_path)


def test_steps_count_and_not_times_or_the_alphabet(tmp_path):
    newest = trainer(tmp_path, 100)
    trainer(tmp_path, 95)
    assert latest(tmp_path) == latest(newest) == "checkpoint-100"


def test_each_rank_of_the_round_that_saved_needs_its_random_state(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("WORLD_SIZE", "4")
    trainer(tmp_path, 5)
    (trainer(tmp_path, 10, ranks=3) / "rng_state_2.pth").unlink()
    assert latest(tmp_path) == "checkpoint-5"
    assert "checkpoint-10: rng_state_2.pth is missing" in caplog.text
    (tmp_path / "checkpoint-5/rng_state_1.pth").unlink()
    shutil.rmtree(tmp_path / "checkpoint-10")
    assert latest(tmp_path) is None


@pytest.mark.parametrize("best", [None, 5])
def test_a_random_state_is_not_worth_more_than_one_interval(tmp_path, best, caplog):
    if best:
        trainer(tmp_path, best)
    torn = trainer(tmp_path, 100) / "rng_state_1.pth"
    os.truncate(torn, 100)
    assert latest(tmp_path) == latest(tmp_path) == "checkpoint-100"
    assert not torn.exists()
    assert "other random numbers" in caplog.text


@pytest.mark.parametrize(
    ("option", "name"), [("save_only_model", "optimizer.pt"), ("save_on_each_node", "rng_state_1.pth")]
)
def test_trainer_has_options_that_leave_files_out(tmp_path, option, name):
    (trainer(tmp_path, 5, **{option: True}) / name).unlink()
    assert latest(tmp_path) == "checkpoint-5"


def test_all_shards_of_the_weights_are_needed(tmp_path):
    folder = trainer(tmp_path, 5)
    (folder / "pytorch_model.bin.index.json").write_text('{"weight_map": {"w": "part.bin"}}')
    assert latest(tmp_path) is None
    (folder / "pytorch_model.bin").rename(folder / "part.bin")
    assert latest(tmp_path) == "checkpoint-5"


def test_lightning_has_the_step_in_the_file(tmp_path):
    lightning(tmp_path / "stopped.ckpt", 12)
    lightning(tmp_path / "epoch=0-step=10.ckpt", 10)
    lightning(tmp_path / "weights.ckpt", 15, lr_schedulers=None)
    (tmp_path / "last.ckpt").symlink_to("removed.ckpt")
    folder = sharded(tmp_path / "sharded.ckpt")
    assert latest(tmp_path) == "stopped.ckpt"
    lightning(folder / "meta.pt", 20)
    assert latest(tmp_path) == "sharded.ckpt"


@pytest.mark.parametrize(("key", "found"), [("optim", "step-5.ckpt"), ("optimizer_0", None)])
def test_shards_in_a_folder_with_the_suffix_of_lightning(tmp_path, key, found):
    import torch.distributed.checkpoint as dcp

    dcp.save({"model": torch.ones(3), key: {"param_groups": [{"lr": 1}]}}, checkpoint_id=tmp_path / "step-5.ckpt")
    assert latest(tmp_path) == found


def test_old_metadata_does_not_vouch_for_a_new_shard(tmp_path):
    sharded(tmp_path / "step-1")
    os.truncate(sharded(tmp_path / "step-2") / "__0_0.distcp", 100)
    os.utime(sharded(tmp_path / "last") / ".metadata", (2000, 2000))
    os.utime(tmp_path / "step-1/.metadata", (1000, 1000))
    assert latest(tmp_path) == "step-1"
    with pytest.raises(RuntimeError, match="mixture of two saves"):
        latest(tmp_path / "last")
    (tmp_path / "last/.metadata").touch()
    assert latest(tmp_path / "last") == "last"


def test_a_file_of_torch_needs_its_end_and_all_tensors(tmp_path):
    whole, torn = tmp_path / "step-9.pt", tmp_path / "step-10.pt"
    torch.save(torch.nn.Linear(2, 2), whole)
    content = whole.read_bytes()
    for part in (bytes(len(content)), content[:2], content[:-1], *(content[:n] for n in range(0, len(content), 37))):
        torn.write_bytes(part)
        assert latest(tmp_path) == whole.name
    with zipfile.ZipFile(whole) as source, zipfile.ZipFile(torn, "w") as target:
        for name in source.namelist():
            if not name.endswith("data/1"):
                target.writestr(name, source.read(name))
    assert latest(tmp_path) == whole.name


def test_nonsense_in_any_file_is_skipped(tmp_path):
    trainer(tmp_path, 5)
    paths = [*trainer(tmp_path, 10).iterdir(), sharded(tmp_path / "checkpoint-10/optimizer_0") / ".metadata"]
    for path in paths:
        content = path.read_bytes()
        path.write_bytes(content[:4] + random.Random(0).randbytes(200))
        assert latest(tmp_path) == "checkpoint-5", path
        path.write_bytes(content)
    assert latest(tmp_path) == "checkpoint-10"


def test_no_code_of_a_checkpoint_runs(tmp_path):
    class MakesAFolder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    lightning(tmp_path / "last.ckpt", 1, extra=MakesAFolder())
    (sharded(tmp_path / "step-2") / ".metadata").write_bytes(pickle.dumps(MakesAFolder()))
    assert latest(tmp_path) == "last.ckpt"
    assert not (tmp_path / "made").exists()


OPTIMIZER = {"state": {}, "param_groups": [{"lr": 0.1}]}


def save_in_order(directory, names, content=lambda number: {"weights": torch.ones(2)}):
    for number, name in enumerate(names):
        (path := directory / name).parent.mkdir(parents=True, exist_ok=True)
        torch.save(content(number), path)
        os.utime(path, (1000 + number, 1000 + number))


@pytest.mark.parametrize(
    "names",
    [
        "ckpt.pt",
        "snapshot.pt",
        "checkpoint.tar",
        "checkpoint-1.pth.tar checkpoint-2.pth.tar last.pth.tar",
        "model_900.pt model_1000.pt",
        "model_001000.pt optim_001000_rank0.pt optim_002000_rank0.pt model_002000.pt",
        "epoch_10.pt latest.pt",
        "latest.pt epoch_10.pt",
        "resnet50_epoch9_acc0.91.pth resnet50_epoch10_acc0.85.pth",
        "checkpoint_best.pt checkpoint_last.pt",
        "checkpoints/step_5.pt",
        "lightning_logs/version_9/checkpoints/epoch=7-step=96.ckpt lightning_logs/version_10/checkpoints/last.ckpt",
    ],
)
def test_common_names_are_found(tmp_path, names, caplog):
    save_in_order(tmp_path, names.split())
    assert rdzv.latest_checkpoint(tmp_path) == str(tmp_path / names.split()[-1])
    assert "rdzv" not in caplog.text


def test_a_copy_changes_times_but_not_the_step_in_a_file(tmp_path):
    steps = {"latest.pt": 30, "epoch_2.pt": 20, "best.pt": 10}
    save_in_order(tmp_path, steps, lambda number: {"iter_num": [*steps.values()][number], "optim": OPTIMIZER})
    assert latest(tmp_path) == "latest.pt"
    (tmp_path / "latest.pt").rename(tmp_path / "any name.pt")
    (tmp_path / "epoch_2.pt").unlink()
    assert latest(tmp_path) == "any name.pt"


@pytest.mark.parametrize("names", ["run_step_900_epoch_1.pt run_step_100_epoch_2.pt", "ckpt_500.pt ckpt_1k.pt"])
def test_the_content_decides_between_names_that_mislead(tmp_path, names):
    save_in_order(tmp_path, names.split(), lambda number: {"epoch": number})
    assert latest(tmp_path) == names.split()[-1]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("model_100.pt", {"weight": 1}),
        ("last_weights.pt", {"weight": 1}),
        ("predictions_step_100.pt", torch.ones(2)),
        ("pretrained.pt", {"step": 90000, "optimizer": OPTIMIZER}),
    ],
)
def test_a_later_file_with_other_contents_is_no_checkpoint(tmp_path, name, content):
    save_in_order(tmp_path, ["step-100.pt", name], [{"step": 100, "model": {}}, content].__getitem__)
    assert latest(tmp_path) == "step-100.pt"


@pytest.mark.parametrize(
    "names",
    [
        "epoch_3_optimizer.pt epoch_3_model.pt epoch_4_model.pt",
        "D_epoch_3.pth G_epoch_3.pth G_epoch_4.pth",
        "ckpt_100_r1.pt ckpt_100_r0.pt ckpt_200_r0.pt",
    ],
)
def test_a_step_needs_all_files_that_earlier_steps_have(tmp_path, names):
    save_in_order(tmp_path, names.split())
    assert latest(tmp_path) == names.split()[1]


@pytest.mark.parametrize(
    ("names", "found"),
    [
        ("model.pt", None),
        ("step_1.pt best.pt", "step_1.pt"),
        ("ckpt_100_rank0.pt", None),
        ("step_1.pt checkpoint_2.pkl", "step_1.pt"),
        ("output/train/20260101-resnet/last.pth.tar", None),
    ],
)
def test_what_may_be_a_newer_checkpoint_is_named(tmp_path, names, found, caplog):
    save_in_order(tmp_path, names.split())
    assert latest(tmp_path) == found
    assert f"may be a newer one: {tmp_path / names.split()[-1]}" in caplog.text


@pytest.mark.parametrize("names", ["step_1.pt ema_step_2.pt", "last.pth.tar recovery-3-50.pth.tar"])
def test_a_newer_side_file_is_not_worth_a_warning(tmp_path, names, caplog):
    save_in_order(tmp_path, names.split())
    assert latest(tmp_path) == names.split()[0]
    assert "rdzv" not in caplog.text


def test_a_model_needs_the_optimizer_that_earlier_steps_have(tmp_path, caplog):
    save_in_order(tmp_path, ["model_1.pt", "optimizer_1.pt", "model_2.pt"])
    assert latest(tmp_path) == "model_1.pt"
    assert "earlier steps have optimizer_*" in caplog.text
    (tmp_path / "optimizer_2.pt").write_bytes(b"PK")
    assert latest(tmp_path) == "model_1.pt"


def test_a_torn_checkpoint_of_lightning_leads_to_the_run_before(tmp_path):
    for version in (0, 1):
        (folder := tmp_path / f"lightning_logs/version_{version}/checkpoints").mkdir(parents=True)
        lightning(folder / f"step={version}.ckpt", version)
    os.truncate(folder / "step=1.ckpt", 100)
    assert latest(tmp_path) == latest(tmp_path / "lightning_logs") == "step=0.ckpt"


def deepspeed(directory, tag, ranks, *, finishes=True, **state):
    optimizers = [f"{tag}/zero_pp_rank_{rank}_mp_rank_00_optim_states.pt" for rank in range(ranks)]
    save_in_order(directory, [f"{tag}/mp_rank_00_model_states.pt", *optimizers], lambda _: state)
    if finishes:
        (directory / "latest").write_text(tag)


@pytest.mark.parametrize("state", [{}, {"dp_world_size": 2, "param_shapes": []}])
def test_deepspeed_needs_the_files_of_all_ranks(tmp_path, state):
    deepspeed(tmp_path, "global_step5", 2, **state)
    deepspeed(tmp_path, "global_step10", 1, finishes=False, **state)
    assert latest(tmp_path) == latest(tmp_path / "global_step5") == "global_step5"
    deepspeed(tmp_path, "global_step10", 2, finishes=not state, **state)
    assert latest(tmp_path) == "global_step10"


def test_deepspeed_finds_a_tag_without_a_step_by_itself(tmp_path):
    deepspeed(tmp_path, "last", 2, dp_world_size=2)
    assert rdzv.latest_checkpoint(tmp_path) == str(tmp_path)
    (tmp_path / "last/zero_pp_rank_1_mp_rank_00_optim_states.pt").unlink()
    assert latest(tmp_path) is None


def accelerate(directory, name, ranks):
    states = [f"random_states_{rank}.pkl" for rank in ranks]
    save_in_order(directory / name, ["pytorch_model.bin", "optimizer.bin", *states])


@pytest.mark.parametrize(
    ("before", "ranks", "world_size", "found", "warning"),
    [
        ([0, 1, 2], [0, 2], "3", "step_1", "random_states_1.pkl is missing"),
        ([0, 1], [0], "2", "step_1", "random_states_1.pkl is missing"),
        ([0, 1], [0], "", "step_1", "random_states_1.pkl is missing"),
        ([0, 1], [0], "1", "step_2", None),  # the job has shrunk
        ([0], [0], "2", "step_2", "other random numbers: it has no random_states_1.pkl"),  # it has grown
    ],
)
def test_accelerate_needs_the_random_state_of_each_rank(
    tmp_path, monkeypatch, caplog, before, ranks, world_size, found, warning
):
    monkeypatch.setenv("WORLD_SIZE", world_size)
    accelerate(tmp_path, "step_1", before)
    accelerate(tmp_path, "step_2", ranks)
    assert latest(tmp_path) == found
    assert warning in caplog.text if warning else "rdzv" not in caplog.text


def test_accelerate_can_be_killed_while_it_overwrites_its_only_folder(tmp_path):
    accelerate(tmp_path, "state", [0])
    assert latest(tmp_path) == latest(tmp_path / "state") == "state"
    (tmp_path / "state/pytorch_model.bin").touch()
    with pytest.raises(RuntimeError, match="mixture of two saves"):
        latest(tmp_path)
    (tmp_path / "state/config.json").write_text("{}")  # the script has exported its model
    assert latest(tmp_path) == "state"
    accelerate(tmp_path / "state", "step_5", [0])
    assert latest(tmp_path / "state") == "step_5"


def test_trainer_marks_its_save_on_sigterm(tmp_path):
    trainer(tmp_path, 5)
    (trainer(tmp_path, 7) / "checkpoint-is-incomplete.txt").touch()
    assert latest(tmp_path) == "checkpoint-5"


@pytest.mark.parametrize("is_distributed", [False, True])
def test_megatron_has_the_checkpoint_that_its_tracker_names(tmp_path, caplog, is_distributed):
    def save(name):
        if is_distributed:
            return sharded(tmp_path / name)
        (tmp_path / name / "mp_rank_00").mkdir(parents=True)
        torch.save({"iteration": 1}, tmp_path / name / "mp_rank_00" / "model_optim_rng.pt")

    for name, text in (("release", "release"), ("iter_0000005", "5"), ("iter_0000010", "10\n")):
        save(name)
        (tmp_path / "latest_checkpointed_iteration.txt").write_text(text)
        assert latest(tmp_path) == latest(tmp_path / name) == name
    assert not caplog.text
    save("iter_0000015")
    assert latest(tmp_path) == "iter_0000010"
    assert "iter_0000015: latest_checkpointed_iteration.txt names iter_0000010" in caplog.text


WEIGHTS = {"weight": torch.ones(2)}
OPTIMIZER = {"state": {}, "param_groups": []}


def whole(step):
    return {"model": WEIGHTS, "optimizer": OPTIMIZER, "step": step}


def save_in_turn(directory, values):
    """Bytes stand for a file that is torn or of another kind."""
    for at, (name, value) in enumerate(values.items()):
        (path := directory / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(value) if isinstance(value, bytes) else torch.save(value, path)
        os.utime(path, (1000 + at, 1000 + at))


@pytest.mark.parametrize(
    ("values", "newest"),
    [
        ({"epoch_2.pt": WEIGHTS, "last.pt": whole(30), "epoch_3.pt": WEIGHTS}, "last.pt"),
        ({"pretrain_ckpt.pt": whole(900), "epoch_1.pt": WEIGHTS, "epoch_2.pt": WEIGHTS}, "epoch_2.pt"),
        ({"pretrain_ckpt.pt": whole(900), "epoch_1.pt": WEIGHTS}, "epoch_1.pt"),
        ({"epoch_2.pt": WEIGHTS, "epoch_3.pt": WEIGHTS, "best.pt": whole(10)}, "epoch_3.pt"),
        ({"checkpoint.pt": whole(0), "step-5.pt": {"model": WEIGHTS, "step": 5}}, "step-5.pt"),
        ({"ckpt_1.pt": whole(100), "ckpt_2.pt": whole(200), "ckpt_0.pt": whole(300)}, "ckpt_0.pt"),
        ({"epoch_1.pt": whole(90), "epoch_2.pt": whole(10)}, "epoch_2.pt"),
    ],
)
def test_contents_count_where_names_mislead(tmp_path, values, newest):
    save_in_turn(tmp_path, values)
    assert latest(tmp_path) == newest


@pytest.mark.parametrize(
    ("name", "code", "is_error"),
    [
        ("optimizer.pt", errno.EIO, True),
        ("optimizer.pt", errno.EACCES, True),
        ("checkpoint.bin", errno.ESTALE, True),
        ("of-a-colleague.log", errno.EACCES, False),
    ],
)
def test_a_save_of_an_unknown_layout_that_cannot_be_read_is_not_absent(tmp_path, monkeypatch, name, code, is_error):
    def fail(_):
        raise OSError(code, os.strerror(code))

    save_in_turn(tmp_path, {f"step-20/{name}": OPTIMIZER})
    monkeypatch.setattr(files, "read_torch", fail)
    if is_error:
        with pytest.raises(OSError, match=os.strerror(code)):
            latest(tmp_path)
    else:
        assert latest(tmp_path) is None
