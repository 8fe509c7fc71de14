"""Our files stay out of the script's folder, and give way to the script's own."""

import errno
import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv.api import worker
from rdzv.rescue.storage.places.disk import step_of
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.files import places, room
from rdzv.state.exchange import Exchange
from tests.support import needs


@pytest.fixture(autouse=True)
def _in_a_round(monkeypatch):
    monkeypatch.setenv(worker.JOB_UID, "job")
    monkeypatch.setenv(worker.ROUND_UID, "round")


def place(output):
    stems = [it and it / "training" for it in places.places_of(output)]
    return places.agree(Exchange(), stems, takes_rank_0s=True).stem.parent


def test_the_files_are_beside_the_output_folder(tmp_path):
    (tmp_path / "scratch/out").mkdir(parents=True)
    (tmp_path / "link").symlink_to("scratch/out")
    assert place(tmp_path / "link") == tmp_path / "scratch/.out.rescue"
    assert list((tmp_path / "link").iterdir()) == []


def test_no_place_is_used_if_another_node_does_not_see_it(tmp_path):
    ranks = SimpleNamespace(of_rank_0=lambda mine: mine, all=lambda _: False)
    stems = [it and it / "training" for it in places.places_of(tmp_path / "out")]
    assert places.agree(ranks, stems, takes_rank_0s=True) is None
    assert list(tmp_path.rglob("*.json")) == []


def test_long_names_that_begin_alike_have_their_own_places(tmp_path):
    assert place(tmp_path / f"{'ü' * 120}-1") != place(tmp_path / f"{'ü' * 120}-2")


def test_rescue_dir_names_another_place(tmp_path, monkeypatch):
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"dir": str(tmp_path / "rescues")}))
    one, other = place(tmp_path / "a/out"), place(tmp_path / "b/out")
    assert (one.parent, one != other) == (tmp_path / "rescues", True)


def test_they_are_inside_it_if_nothing_can_be_written_beside_it(tmp_path):
    (tmp_path / ".out.rescue").touch()
    assert place(tmp_path / "out") == tmp_path / "out/.rescue"


def test_nothing_is_beside_a_mount_point():
    assert places.places_of(places.Path("/proc"))[1] is None


@pytest.mark.parametrize("chosen", ["", "rescues"])
def test_only_its_user_can_enter_a_place_also_one_of_an_earlier_release(tmp_path, monkeypatch, chosen):
    monkeypatch.setenv(worker.RESCUE_JOB, json.dumps({"dir": chosen and str(tmp_path / chosen)}))
    made = place(tmp_path / "out")
    assert made.stat().st_mode & 0o777 == 0o700
    made.chmod(0o2775)
    places.places_of(tmp_path / "out")
    assert made.stat().st_mode & 0o7777 == 0o2700


@pytest.mark.system(needs.root())
@pytest.mark.parametrize("planted", ["", "training.json"])
def test_a_folder_that_another_user_has_made_or_filled_is_not_used(tmp_path, planted):
    first = place(tmp_path / "out")
    first.chmod(0o777)
    os.chown(first / planted, 4711, 4711)
    assert place(tmp_path / "out") == tmp_path / ".out.rescue-0"
    assert Folder(first / "training").read() == {}
    with pytest.raises(PermissionError, match="another user"):
        Folder(first / "training").write()
    shutil.rmtree(first)
    assert place(tmp_path / "out") == tmp_path / ".out.rescue-0"


def test_a_file_server_may_map_this_user_to_another_one(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert place(tmp_path / "out") == place(tmp_path / "out") == tmp_path / ".out.rescue"


def test_files_give_way_when_the_disk_fills_but_a_new_rescue_does_not(tmp_path, monkeypatch, caplog):
    disk, folder = SimpleNamespace(free=10**9), Folder(tmp_path / "training")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    for ending in (".before", ".pt"):
        folder.file(ending).write_text("old")
    room.keep_free(folder, 10**8)
    assert len(list(tmp_path.iterdir())) == 2
    folder.file(".pt").write_text("a new one")
    disk.free = 10**7
    room.give_way()
    assert list(tmp_path.iterdir()) == [folder.file(".pt")]
    assert "training.before is removed" in caplog.text


@pytest.mark.parametrize("can_overwrite", [True, False])
def test_a_known_training_keeps_its_folder_when_the_disk_is_full(tmp_path, monkeypatch, can_overwrite):
    def full(*_, **__):
        raise OSError(28, "No space left on device")

    stem = places.agree(Exchange(), [tmp_path / ".out.rescue" / "it"], takes_rank_0s=True).stem
    monkeypatch.setenv(worker.ROUND_UID, "2")
    monkeypatch.setattr("rdzv.rescue.storage.places.folder.write_whole", full)
    monkeypatch.setattr(os, "posix_fallocate", os.posix_fallocate if can_overwrite else full)
    folder = places.agree(Exchange(), [stem], takes_rank_0s=True)
    assert (folder.stem, folder.is_of_this_round()) == (stem, can_overwrite)
    assert folder.token == folder.read()["token"]


def test_the_index_of_a_shard_does_not_replace_that_of_a_round_which_begins_meanwhile(tmp_path, monkeypatch):
    def begin_round(_):
        monkeypatch.setattr(os, "fsync", fsync)
        folder.write(token="new")

    folder = Folder(tmp_path / "rescues" / "training")
    fsync = os.fsync
    monkeypatch.setattr(os, "fsync", begin_round)
    folder.put_if_missing({"version": 2, "round": "earlier"})
    assert folder.is_of_this_round()
    assert list(folder.stem.parent.iterdir()) == [folder.file(".json")]


@pytest.mark.parametrize("has_links", [True, False])
def test_an_emptied_folder_gets_the_index_of_a_shard(tmp_path, monkeypatch, has_links):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    folder = Folder(tmp_path / "rescues" / "training")
    folder.put_if_missing({"version": 2, "round": "earlier"})
    assert folder.read()["round"] == "earlier"
    assert list(folder.stem.parent.iterdir()) == [folder.file(".json")]


def test_a_rescue_whose_record_cannot_be_read_does_not_count_as_none(tmp_path, monkeypatch):
    def load(_, ending=".json"):
        if ending == ".wrote":
            raise OSError(errno.EIO, "Input/output error")
        return {}

    monkeypatch.setattr(Folder, "load", load)
    with pytest.raises(OSError, match="Input/output"):
        step_of(Folder(tmp_path / "training"))


@pytest.mark.usefixtures("worker")
def test_two_nodes_may_remove_a_training_at_once(tmp_path, monkeypatch):
    folder = Folder(tmp_path / "rescues" / "training")
    folder.write()
    is_dir = Path.is_dir

    def meet_other_node(path, **named):
        found = is_dir(path, **named)
        shutil.rmtree(folder.stem.parent, ignore_errors=True)
        return found

    monkeypatch.setattr(Path, "is_dir", meet_other_node)
    folder.remove()
    assert not folder.stem.parent.exists()
