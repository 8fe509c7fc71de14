"""The records and marks of earlier releases are read in today's form."""

import json

import pytest

from rdzv.rescue.storage import migrations
from rdzv.rescue.storage.places.folder import Folder

ONLY = {"path": "/out/checkpoint-4", "stamp": None, "is_finite": True}


@pytest.mark.parametrize(
    ("stored", "read"),
    [
        ({"checkpoint": ONLY["path"]}, {"checkpoints": [ONLY]}),
        ({"checkpoint": None}, {}),
        ({"checkpoint": ONLY["path"], "checkpoints": []}, {"checkpoints": []}),
    ],
)
def test_the_only_checkpoint_of_release_0_4_becomes_a_list(tmp_path, stored, read):
    folder = Folder(tmp_path / "training")
    folder.file(".json").write_text(json.dumps({"version": 1} | stored))
    assert folder.load() == {"version": 1} | read


@pytest.mark.parametrize(("text", "is_unfit"), [("job 7", True), ("job 6", False), ("other 7", False)])
def test_the_mark_of_release_0_6_counts_once_for_its_job_and_step(tmp_path, text, is_unfit):
    folder = Folder(tmp_path / "ckpt.pt")
    folder.file(".unfit").write_text(text)
    assert migrations.take_unfit(folder.file(""), "job", 7) == is_unfit
    assert not folder.file(".unfit").exists()
