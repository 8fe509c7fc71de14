from importlib.util import find_spec

import pytest


@pytest.fixture(autouse=True)
def _tmp_is_a_disk(monkeypatch):
    """On many machines it is memory, or the layer of a container."""
    if find_spec("rdzv.storage"):  # `make test-core` deletes it
        monkeypatch.setattr("rdzv.storage.places.media.SCRATCH", ())
