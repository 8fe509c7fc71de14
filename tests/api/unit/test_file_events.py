"""Several listeners share the audit hook, and the observer adds the saves that open their file outside of Python."""

import io
import os
from functools import partial

import pytest
import safetensors.torch
import torch

from rdzv.api.checkpoints import file_events, observer


@pytest.fixture
def listen(request):
    """Return a function that adds a listener, and returns that with the paths that it gets."""

    def add(events):
        paths = []

        def note(_name, args):
            paths.append(args[0])

        file_events.listen(note, frozenset(events))
        request.addfinalizer(partial(file_events.drop, note))
        return note, paths

    return add


def test_a_listener_keeps_its_events_while_another_one_comes_and_goes(listen, tmp_path):
    _, listed = listen(file_events.LISTINGS)
    second, made = listen({"os.mkdir"})
    os.mkdir(first := str(tmp_path / "first"))
    os.listdir(first)
    file_events.drop(second)
    os.mkdir(later := str(tmp_path / "later"))
    os.listdir(later)
    assert (listed, made) == ([first, later], [first])


def test_a_save_to_a_path_is_announced_also_without_a_page(listen, tmp_path, monkeypatch):
    monkeypatch.setattr(observer, "_pages", [None])
    for module, name, hook in (
        (torch.serialization, "_open_zipfile_writer", observer.open_archive),
        (safetensors.torch, "serialize_file", observer.save_tensors),
    ):
        monkeypatch.setattr(module, name, partial(hook, getattr(module, name)))
    _, saved = listen({file_events.SAVE})
    torch.save(1, tmp_path / "a.pt")
    torch.save(1, io.BytesIO())
    safetensors.torch.save_file({"weight": torch.ones(1)}, tmp_path / "b.safetensors")
    assert [os.path.basename(path) for path in saved] == ["a.pt", "b.safetensors"]
