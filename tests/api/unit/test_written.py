"""Which of the files that a worker has written are checkpoints."""

from __future__ import annotations

import os

import pytest
import torch

from rdzv.api.checkpoints.written import Found, Written, inspect

WEIGHTS = {"weight": torch.ones(2)}
OPTIMIZER = {"state": {}, "param_groups": []}
STATE = {"model": WEIGHTS, "optimizer": OPTIMIZER}


def save(path, value):
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(value, path)
    return Written(str(path), path.stat().st_ino, path.parent.stat().st_ino)


@pytest.mark.parametrize(
    ("values", "checkpoints"),
    [
        ({"anything": (3, WEIGHTS, OPTIMIZER)}, ["anything"]),
        ({"last.pt": WEIGHTS}, ["last.pt"]),
        ({"runs/1/net.pt": STATE}, ["runs/1/net.pt"]),
        ({"optim.pt": OPTIMIZER, "model.pt": WEIGHTS}, ["model.pt", "optim.pt"]),
        ({"best.pt": STATE, "last.pt": STATE}, ["last.pt", "best.pt"]),
        ({"best.pt": WEIGHTS}, []),
        ({"predictions_epoch3.pt": {"logits": torch.ones(2)}}, []),
        ({"step-3.pt": torch.ones(2)}, []),
        ({"cache/00012.pt": {"tokens": torch.ones(2)}}, []),
    ],
)
def test_files_are_checkpoints_by_their_content_and_name(tmp_path, values, checkpoints):
    found = inspect([save(tmp_path / name, value) for name, value in values.items()])
    assert [os.path.relpath(path, tmp_path) for path in found.checkpoints] == checkpoints
    assert not found.is_unfinished


def test_a_temporary_name_is_followed_through_its_rename_and_its_links(tmp_path):
    file = save(tmp_path / "tmp.pth.tar", STATE)
    assert inspect([file]) == Found(is_unfinished=True)
    os.replace(file.path, tmp_path / "last.pth.tar")
    os.link(tmp_path / "last.pth.tar", tmp_path / "checkpoint-3.pth.tar")
    assert inspect([file]).checkpoints == (f"{tmp_path}/checkpoint-3.pth.tar", f"{tmp_path}/last.pth.tar")


def test_the_folder_of_trainer_is_unfinished_until_its_last_file_and_its_rename(tmp_path):
    staging, final = tmp_path / "tmp-checkpoint-5", tmp_path / "checkpoint-5"
    files = [save(staging / "training_args.bin", {}), save(staging / "optimizer.pt", OPTIMIZER)]
    assert inspect(files) == Found(is_unfinished=True)
    staging.rename(final)
    assert inspect(files) == Found(is_unfinished=True)
    (final / "trainer_state.json").write_text("{}")
    assert inspect(files).checkpoints == (str(final),)


def test_a_tag_of_deepspeed_is_unfinished_while_latest_names_the_one_before(tmp_path):
    file = save(tmp_path / "global_step10" / "mp_rank_00_model_states.pt", {"global_steps": 10})
    (tmp_path / "latest").write_text("global_step5")
    assert inspect([file]) == Found(is_unfinished=True)
    (tmp_path / "latest").write_text("global_step10")
    assert inspect([file]) == Found((f"{tmp_path}/global_step10",), step=10)


def test_files_that_are_gone_or_have_no_path_are_nothing(tmp_path):
    assert inspect([Written(""), Written(f"{tmp_path}/gone/gone/last.pt"), Written("/\0")]) == Found()


def test_a_pipe_to_which_the_script_has_saved_is_not_opened(tmp_path):
    os.mkfifo(pipe := tmp_path / "last.pt")
    assert inspect([Written(str(pipe), pipe.stat().st_ino)]) == Found()
