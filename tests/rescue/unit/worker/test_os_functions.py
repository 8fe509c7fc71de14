"""Code that compares the functions of `os` works the same before, in and after a training."""

import errno
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from rdzv.rescue.worker.process import file_calls
from rdzv.rescue.worker.process.file_calls import Effect
from rdzv.rescue.worker.torch_hooks import TorchHooks

OF_A_STEP = Effect.REMOVES | Effect.REMOVES_EMPTY | Effect.CREATES


@contextmanager
def training():
    """Yield the names of the followed calls."""
    names = []

    def note(call):
        names.append(call.name)
        return call.run()

    with ExitStack() as stack:
        file_calls.follow(TorchHooks(stack), Effect.REMOVES | Effect.MOVES, note)
        file_calls.follow(TorchHooks(stack), OF_A_STEP, note)
        yield names


@contextmanager
def removal_in_thread(folder, monkeypatch):
    """Hold another thread in the middle of `shutil.rmtree` for the time of the block."""
    (folder / "inner").mkdir(parents=True)
    has_begun = threading.Event()
    may_go_on = threading.Event()
    scandir = os.scandir

    def held(path):
        has_begun.set()
        may_go_on.wait()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", held)
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(shutil.rmtree, folder)
        has_begun.wait()
        try:
            yield
        finally:
            may_go_on.set()
        removal.result()


def test_a_training_can_begin_while_a_thread_removes_a_folder(tmp_path, monkeypatch):
    with ExitStack() as later, removal_in_thread(tmp_path / "old", monkeypatch):
        later.enter_context(training())
    assert not (tmp_path / "old").exists()


def test_a_training_can_end_while_a_thread_removes_a_folder(tmp_path, monkeypatch):
    with ExitStack() as earlier:
        earlier.enter_context(training())
        with removal_in_thread(tmp_path / "old", monkeypatch):
            earlier.close()
    assert not (tmp_path / "old").exists()
    assert shutil.os is os


def test_a_handler_of_errors_recognises_rmdir(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EBUSY, "busy")

    failed = []
    with monkeypatch.context() as patch:
        patch.setattr(os, "rmdir", refuse)
        with training():
            shutil.rmtree(tmp_path, onerror=lambda function, *_: failed.append(function))
            assert failed == [os.rmdir]


def test_the_script_and_shutil_are_still_followed(tmp_path):
    (tmp_path / "first").mkdir()
    with training() as names:
        shutil.move(tmp_path / "first", tmp_path / "second")
        os.rmdir(tmp_path / "second")
    assert names == ["os.rename", "os.rmdir"]


@pytest.mark.parametrize("supporting", [os.supports_dir_fd, os.supports_follow_symlinks])
def test_os_names_the_same_functions_as_supporting_an_argument(supporting):
    def names():
        return {name for name, value in vars(os).items() if any(value is it for it in supporting)}

    functions = set(supporting)
    before = names()
    with training():
        assert names() == before
    assert supporting == functions
