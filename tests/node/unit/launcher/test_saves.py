"""A worker's saves, through its pipe, to what the launcher knows and waits for."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import io
import itertools
import os
import subprocess
import threading
from functools import partial

import pytest
import torch

from rdzv.api.checkpoints import observer
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.launcher.watch import saves as launcher_saves
from rdzv.node.launcher.watch.pages import Pages
from rdzv.node.launcher.watch.saves import Saves
from rdzv.page import mine
from rdzv.page.layout import COUNTED, PATH, Word
from rdzv.page.saves import send
from tests.node.unit.agent.agent_node import AgentSim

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
    saves.begin_round(is_guarded=False)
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
