import pytest


@pytest.fixture(autouse=True)
def _tmp_is_a_disk(monkeypatch):
    """On many machines it is memory, or the layer of a container."""
    monkeypatch.setattr("rdzv.rescue.storage.places.media.SCRATCH", ())
