"""The launcher removes a checkpoint that a kill has cut short, and no other file."""

import os
import zipfile
from pathlib import Path

import pytest
import torch

from rdzv.api.worker import ROUND_UID
from rdzv.rescue.worker.drivers.loop import calls
from rdzv.rescue.worker.files import torn_saves
from tests.rescue.unit.worker.loop_job import Broken, Notes, Script


class Kill:
    def __reduce__(self):
        raise Broken


def by_handle(value, path):
    with open(path, "wb") as file:
        torch.save(value, file)


@pytest.fixture(params=[lambda *args: torch.save(*args), by_handle], ids=["path", "handle"])
def folder(job, request):
    """The folder of a loop that has saved first.pt, and ended inside the save of last.pt."""
    folders = Notes()

    def save():
        folders.append(calls._inside[0].run.folder)
        request.param(1, "first.pt")
        request.param(Kill(), "last.pt")

    job.fail(lambda it: it.by_epochs(tail=save), Script())
    return folders[0]


@pytest.mark.parametrize("size", [0, 2, 100])
def test_only_the_file_of_the_unfinished_save_is_removed(folder, size):
    for name in ("first.pt", "last.pt"):
        os.truncate(name, size)
    assert torn_saves.remove(folder) == [os.path.realpath("last.pt")]
    assert [it.name for it in Path().glob("*st.pt")] == ["first.pt"]
    folder.remove()
    assert not list(folder.stem.parent.glob("*.saving-*"))


@pytest.mark.parametrize("is_zip", [True, False])
def test_a_whole_file_stays(folder, is_zip):
    torch.save(7, "last.pt", _use_new_zipfile_serialization=is_zip)
    assert (torn_saves.remove(folder), torch.load("last.pt", weights_only=True)) == ([], 7)


def test_an_archive_that_an_exception_has_closed_early_is_removed(folder):
    assert zipfile.is_zipfile("last.pt")
    assert torn_saves.remove(folder) == [os.path.realpath("last.pt")]


def test_a_file_of_the_old_format_without_its_last_byte_is_removed(folder):
    torch.save(torch.ones(9), "last.pt", _use_new_zipfile_serialization=False)
    os.truncate("last.pt", os.path.getsize("last.pt") - 1)
    assert torn_saves.remove(folder) == [os.path.realpath("last.pt")]


def test_a_whole_file_stays_also_if_only_the_script_can_unpickle_it(folder):
    with zipfile.ZipFile("last.pt", "w") as archive:
        archive.writestr("last/data.pkl", b"\x80\x02\x82\xf0.")  # a code of `copyreg.add_extension`
    assert torn_saves.remove(folder) == []


def test_a_file_that_a_later_round_writes_stays(folder, monkeypatch):
    os.truncate("last.pt", 100)
    monkeypatch.setenv(ROUND_UID, "later")
    folder.write()
    assert torn_saves.remove(folder) == []


def test_the_rest_of_a_torn_checkpoint_is_not_trained_on(folder):
    os.truncate("last.pt", 100)
    torn_saves.remove(folder)
    (script := Script()).start = 2
    with pytest.raises(RuntimeError, match="a part of a checkpoint"):
        script.by_epochs()
