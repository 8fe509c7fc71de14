"""The files that a worker has written, through their renames. test_kinds.py has what they are."""

from __future__ import annotations

import contextlib
import os

import pytest
import torch

import rdzv
from rdzv.api.checkpoints.content import describe
from rdzv.api.checkpoints.written import Found, Written, inspect
from rdzv.compat import audit

WEIGHTS = {"weight": torch.ones(2)}
OPTIMIZER = {"state": {}, "param_groups": []}
STATE = {"model": WEIGHTS, "optimizer": OPTIMIZER}


def save(path, value):
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(value, path)
    return Written(str(path), path.stat().st_ino, path.parent.stat().st_ino, content=describe(value))


def paths(*files):
    return tuple(str(saved.path) for saved in inspect(files).saves)


@pytest.mark.parametrize("inner", ["", "state.pt"])
def test_a_published_save_is_found_under_its_final_name(tmp_path, inner):
    with rdzv.publish(tmp_path / "step-4") as temporary:
        file = save(temporary / inner, STATE)
        assert inspect([file]) == Found(is_unfinished=True)
    assert paths(file) == (str(tmp_path / "step-4" / inner),)


def test_a_publication_that_has_failed_is_not_the_earlier_file(tmp_path):
    save(tmp_path / "last.pt", STATE)
    with contextlib.suppress(InterruptedError), rdzv.publish(tmp_path / "last.pt") as temporary:
        file = save(temporary, STATE)
        raise InterruptedError
    assert inspect([file]) == Found()


def test_a_renamed_file_is_found_among_any_number_of_others(tmp_path, monkeypatch):
    monkeypatch.setattr("rdzv.api.checkpoints.written.STATS_MAX", 0)
    file = save(tmp_path / "tmp.pt", STATE)
    os.replace(file.path, tmp_path / "last.pt")
    assert paths(file) == (f"{tmp_path}/last.pt",)


def test_a_buffer_is_unfinished_until_its_file_has_its_size(tmp_path):
    file = save(path := tmp_path / "last.pt", STATE)._replace(size=path.stat().st_size)
    (tmp_path / "last_checkpoint").write_text(str(path))
    assert inspect([file._replace(before_ns=path.stat().st_mtime_ns)]).is_unfinished
    assert not inspect([file, file._replace(path=f"{tmp_path}/last_checkpoint")]).is_unfinished
    os.truncate(path, 100)
    assert inspect([file]) == Found(is_unfinished=True, torn=(str(path),))


def test_a_failed_save_is_torn_only_if_it_has_changed_its_file(tmp_path):
    file = save(path := tmp_path / "last.pt", STATE)._replace(has_failed=True)
    assert inspect([file]) == Found(torn=(str(path),))
    assert inspect([file._replace(before_ns=path.stat().st_mtime_ns)]) == Found()


def test_no_file_of_a_save_is_opened(tmp_path):
    files, opened = [save(tmp_path / "checkpoint.pt", STATE), save(tmp_path / "step-1/model.pt", WEIGHTS)], []
    audit.audit_with(lambda name, args: name == "open" and opened.append(str(args[0])))
    try:
        assert len(paths(*files)) == 2
    finally:
        audit.audit_with()
    assert not [path for path in opened if path.endswith(".pt")]


def test_a_temporary_name_is_followed_through_its_rename_and_its_links(tmp_path):
    file = save(tmp_path / "tmp.pth.tar", STATE)
    assert inspect([file]) == Found(is_unfinished=True)
    os.replace(file.path, tmp_path / "last.pth.tar")
    os.link(tmp_path / "last.pth.tar", tmp_path / "checkpoint-3.pth.tar")
    assert paths(file) == (f"{tmp_path}/checkpoint-3.pth.tar", f"{tmp_path}/last.pth.tar")


def test_the_folder_of_trainer_is_unfinished_until_its_last_file_and_its_rename(tmp_path):
    staging, final = tmp_path / "tmp-checkpoint-5", tmp_path / "checkpoint-5"
    files = [save(staging / "training_args.bin", {}), save(staging / "optimizer.pt", OPTIMIZER)]
    assert inspect(files) == Found(is_unfinished=True)
    staging.rename(final)
    assert inspect(files) == Found(is_unfinished=True)
    (final / "trainer_state.json").write_text("{}")
    assert paths(*files) == (str(final),)


def test_a_tag_of_deepspeed_is_unfinished_while_latest_names_the_one_before(tmp_path):
    file = save(tmp_path / "global_step10" / "mp_rank_00_model_states.pt", {"global_steps": 10})
    (tmp_path / "latest").write_text("global_step5")
    assert inspect([file]) == Found(is_unfinished=True)
    (tmp_path / "latest").write_text("global_step10")
    assert paths(file) == (f"{tmp_path}/global_step10",)


def test_files_that_are_gone_or_have_no_path_are_nothing(tmp_path):
    assert inspect([Written(""), Written(f"{tmp_path}/gone/gone/last.pt"), Written("/\0")]) == Found()


def test_a_pipe_to_which_the_script_has_saved_is_not_opened(tmp_path):
    os.mkfifo(pipe := tmp_path / "last.pt")
    assert inspect([Written(str(pipe), pipe.stat().st_ino)]) == Found()
