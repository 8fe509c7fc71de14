"""The index of a mounted bucket, after a write that has failed."""

from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.places.bucket_index import FOLDER, Index
from rdzv.rescue.storage.places.storage import open_storage

STEM = b"/data/.out.rescue/0123456789ab"
OWNER = Owner(job="job", lineage="lineage", run="run")


def test_an_empty_row_is_no_success_and_is_written_again_once(tmp_path):
    storage = open_storage(str(tmp_path))
    Index(storage).announce(STEM, OWNER)
    (row,) = (tmp_path / FOLDER).iterdir()
    row.write_bytes(b"")
    assert Index(storage).of("lineage") == []
    for _ in range(2):
        Index(storage).announce(STEM, OWNER)
    assert [training.stem for training in Index(storage).of("lineage")] == [STEM]
