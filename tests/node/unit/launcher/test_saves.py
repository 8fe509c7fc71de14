"""A worker's saves, through its pipe, to what the launcher knows and waits for."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import importlib
import io
import itertools
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch

from rdzv.api.checkpoints import observer
from rdzv.bare import hooks
from rdzv.node.agent.facts import LoadFault
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.launcher.watch import load_faults
from rdzv.node.launcher.watch import saves as launcher_saves
from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.launcher.watch.saves import Saves
from rdzv.node.launcher.worker_env import SAVE_HOOKS
from rdzv.page import mine
from rdzv.page import saves as page_saves
from rdzv.page.layout import COUNTED, PATH, Word
from rdzv.page.saves import send
from tests.node.unit.agent.agent_node import AgentSim

STATE = {"model": {"weight": torch.ones(1)}, "optimizer": {"param_groups": []}}
RESUMES = ["--checkpoint-dir=out", "--resume-args=--resume 'a {}'"]


@pytest.fixture
def pages(monkeypatch):
    """This process is the only worker."""
    made = Pages()
    monkeypatch.setenv(PATH, made.open("r1", 1)[0])
    monkeypatch.setattr(observer, "_pages", [])
    stock = torch.serialization._open_zipfile_writer
    monkeypatch.setattr(torch.serialization, "_open_zipfile_writer", partial(observer.open_archive, stock))
    yield made
    made.close()


@contextlib.contextmanager
def watching(pages):
    node = AgentSim(slots=1).running()
    saves = Saves(parse(["-m", "train"], {}), pages, lambda: {0: os.getpid()}, lambda: node.agent, node.receive, print)
    saves.begin_round()
    with contextlib.closing(saves):
        yield saves, node


def test_the_agent_and_the_limit_for_hangs_know_of_a_save(pages, tmp_path):
    async def main():
        with watching(pages) as (saves, node):
            seen = []

            class Look:
                def __reduce__(self):
                    saves.poll()
                    seen.append((node.agent.is_saving, pages.any_has(Word.SAVING)))
                    return int, ()

            torch.save(Look(), io.BytesIO())
            assert await saves.finish(30, (), bool) == 0, "a stop without a save does not wait"
            pages.of_workers[0].words[Word.SAVE_GATE] = 0
            torch.save(Look(), tmp_path / "predictions.pt")
            assert seen == [(False, False), (True, True)]

    asyncio.run(main())


@pytest.mark.parametrize("name", ["predictions{}.pt", "step-{}.pt", "last.pt"])
def test_a_stop_comes_between_two_of_endless_files(pages, tmp_path, monkeypatch, name):
    monkeypatch.setattr(launcher_saves, "SIDE_FILES_S", 0.0)
    is_over = threading.Event()

    def predict():
        for number in itertools.takewhile(lambda _: not is_over.wait(0.005), itertools.count()):
            torch.save({"weights": torch.ones(1)}, tmp_path / name.format(number))

    async def main():
        with watching(pages) as (saves, node):
            (thread := threading.Thread(target=predict)).start()
            while not node.agent.is_saving:
                await asyncio.sleep(0.01)
                saves.poll()
            assert 0 < await saves.finish(60, (), bool) < 60
            assert all(torch.load(path)["weights"] == 1 for path in tmp_path.iterdir())
            is_over.set()
            pages.of_workers[0].words[Word.SAVE_GATE] = 0
            thread.join()

    asyncio.run(main())


def test_a_child_that_dies_in_its_save_delays_no_stop(pages):
    async def main(child):
        with watching(pages) as (saves, node):
            send(mine.open_page(), "begin", call=f"{child.pid}.0")
            for _ in range(2):
                saves.poll()
                assert node.agent.is_saving
            child.communicate()
            saves.poll()
            assert not node.agent.is_saving
            assert not pages.any_has(Word.SAVING)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        asyncio.run(main(child))


def test_the_end_of_a_save_arrives_through_a_full_pipe(pages, tmp_path):
    class Flood:
        def __reduce__(self):
            while send(mine.open_page(), "step"):
                pass
            return int, ()

    async def main():
        with watching(pages) as (saves, _):
            torch.save(Flood(), tmp_path / "cache.pt")
            saves.poll()
            pages.of_workers[0].words[COUNTED + Word.COUNT] += 1
            saves.poll()
            assert not pages.any_has(Word.SAVING)

    asyncio.run(main())


def test_a_used_up_quota_is_named(pages, tmp_path):
    class Limited(io.FileIO):
        def write(self, _data):
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    async def main():
        with watching(pages) as (saves, node), Limited(tmp_path / "last.pt", "w") as file:
            with pytest.raises((OSError, RuntimeError)):
                torch.save({}, file)
            saves.poll()
            (alert,) = node.agent.diagnosis.alerts
            assert f"{tmp_path}/last.pt" in alert.text
            assert "quota" in alert.text

    asyncio.run(main())


def step(pages, count=1):
    pages.of_workers[0].words[COUNTED + Word.COUNT] += count


async def recorded(saves, node):
    await saves.end_round()
    return [(os.path.basename(it.path), it.mark, it.is_torn) for it in node.agent.remembered.checkpoints.saved]


@pytest.mark.forked
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("way", ["thread", "pool", "staging"])
def test_a_save_in_a_thread_has_the_step_of_its_hand_over(pages, tmp_path, monkeypatch, way):
    may_write = threading.Event()

    def write():
        may_write.wait()
        for name in ("last.pt", "step-5.pt"):
            torch.save(STATE, tmp_path / name)
            step(pages)

    def hand_over():
        if way == "thread":
            (thread := threading.Thread(target=write)).start()
            return thread.join
        return pool.submit(write).result if way == "pool" else stage_slowly(pool, may_write, tmp_path, monkeypatch)

    async def main():
        with watching(pages) as (saves, node):
            pool.submit(int).result()  # its thread exists before the save
            step(pages, 5)
            wait = hand_over()
            step(pages, 3)
            may_write.set()
            wait()
            saves.poll()
            monkeypatch.setattr(saves, "_pids", dict)  # the worker has ended
            return await recorded(saves, node)

    observer.follow_training()
    with ThreadPoolExecutor(1) as pool:
        found = asyncio.run(main())
    assert found == ([("step-5", 5, False)] if way == "staging" else [("last.pt", 5, False), ("step-5.pt", 5, False)])


def stage_slowly(pool, may_write, tmp_path, monkeypatch):
    """Begin an `async_save` with the launcher's hooks, and return the function that waits for its end."""
    import torch.distributed.checkpoint as dcp

    for place, _, target in (hook.partition("=") for hook in SAVE_HOOKS if "distributed.checkpoint" in hook):
        module, _, name = place.partition(":")
        hooks._wrap(name, target, importlib.import_module(module))

    class Writer(dcp.FileSystemWriter):
        def stage(self, state):
            return pool.submit(lambda: may_write.wait() and state)

    saving = dcp.async_save({"weights": torch.ones(1)}, storage_writer=Writer(tmp_path / "step-5"), no_dist=True)
    ended = threading.Event()
    saving.upload_completion.add_done_callback(lambda _: ended.set())
    return lambda: (ended.wait(), saving.upload_completion.result())


@pytest.mark.forked
@pytest.mark.parametrize("is_torn", [False, True])
def test_a_save_through_a_buffer_is_seen(pages, tmp_path, is_torn):
    async def main():
        with watching(pages) as (saves, node):
            step(pages)
            torch.save(STATE, buffer := io.BytesIO())
            (tmp_path / "tmp.pt").write_bytes(buffer.getvalue()[: 100 if is_torn else None])
            (tmp_path / "tmp.pt").rename(tmp_path / "last.pt")
            for _ in range(20):
                (tmp_path / "last_checkpoint").write_text("last.pt")
            saves.poll()
            assert node.agent.is_saving
            step(pages)
            return await recorded(saves, node)

    observer.follow_training()
    assert asyncio.run(main()) == [("last.pt", 1, is_torn)]


def test_a_save_of_lightning_that_fails_is_no_checkpoint(pages, tmp_path):
    def save_checkpoint(_self, _checkpoint, path):
        path.write_bytes(b"PK")
        raise OSError(errno.ENOSPC, "full")

    async def main():
        with watching(pages) as (saves, node):
            with pytest.raises(OSError, match="full"):
                observer.save_of_lightning(save_checkpoint, None, STATE, path=tmp_path / "last.ckpt")
            step(pages)
            assert await recorded(saves, node) == [("last.ckpt", 0, True)]
            assert ["may be torn" in line for line in saves.last_lines()] == [True]

    asyncio.run(main())


def test_a_save_of_a_later_step_waits_for_the_stop(pages, tmp_path):
    async def main():
        with watching(pages) as (saves, _):
            send(mine.open_page(), "begin", call=f"{os.getpid()}.slow")
            stop = asyncio.create_task(saves.finish(60, (), bool))
            await asyncio.sleep(0)
            words = pages.of_workers[0].words
            assert not page_saves._is_gate_closed(words, 0), "the further files of this save may follow"
            assert page_saves._is_gate_closed(words, 1)
            step(pages)
            send(mine.open_page(), "end", call=f"{os.getpid()}.slow")
            assert await stop < 60

    asyncio.run(main())


@pytest.mark.parametrize(
    ("missing", "known", "is_fault"),
    [
        ("step-20/rank1.pt", "", True),
        ("out/last.pt", "out/last.pt", True),
        ("out/state_rank1.pt", "out/state_rank0.pt", True),
        ("out/data.pt", "out/last.pt", False),
        ("unmounted/last.pt", "unmounted/last.pt", False),
    ],
)
def test_a_file_that_the_checkpoint_lacks_is_a_failed_resume(tmp_path, missing, known, is_fault):
    for folder in ("step-20", "out"):
        (tmp_path / folder).mkdir()
    error = f"FileNotFoundError: [Errno 2] No such file or directory: '{tmp_path / missing}'"
    found = load_faults.find(error, [], 2, [str(tmp_path / known)] if known else [])
    assert (found is not None and found.kind is LoadFault.TORN) == is_fault


def test_the_words_to_resume_are_no_part_of_the_command():
    plain, resuming = (parse([*words, "-m", "train"], {}) for words in ([], RESUMES))
    assert resuming.resume_args == ("--resume", "a {}")
    assert (resuming.command, resuming.entry_digest) == (plain.command, plain.entry_digest)


@pytest.mark.parametrize(
    "words",
    [
        RESUMES[:1],
        RESUMES[1:],
        [*RESUMES, "--rescue"],
        [*RESUMES, "--resume-args='"],
        [*RESUMES, "--checkpoint-dir=s3://b"],
    ],
)
def test_options_that_cannot_resume_are_refused(words):
    with pytest.raises(UsageError, match=r"--resume-args|--checkpoint-dir"):
        parse([*words, "-m", "train"], {})


def test_a_script_may_save_and_make_its_optimizer_after_its_main_thread_has_ended():
    late = "from rdzv.api.checkpoints import observer; observer.follow_training()"
    script = f"import atexit, threading; atexit.register(exec, {late!r}, {{}})"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert not done.stderr
