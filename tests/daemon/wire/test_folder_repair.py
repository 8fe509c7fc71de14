"""A cleaner of old files in the folder of a job."""

from __future__ import annotations

import asyncio
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rendezvousd.backends.folder_files import Files
from rendezvousd.common import aio, folder_repair, folder_tree
from rendezvousd.common.folder_tree import FolderError
from rendezvousd.common.hints import Hint
from rendezvousd.leader import folder_arbiter
from tests.support.daemon import daemon
from tests.support.wire.scripted_daemon import until

TTL_S = 0.01  # of the baton that is added
OLD = (1e9, 1e9)


def term(tree):
    return folder_arbiter.FolderArbiter(Files(str(tree)), "id", 600.0).term()


async def stored(tree):
    async with term(tree) as storage:
        return await storage.stores("stores").load("x")


@pytest.fixture
def tree(tmp_path):
    """A tree whose last leader has stored a record and a hint."""

    async def lead():
        async with term(made) as storage:
            await storage.stores("stores").write("x", {"a": b"1"})
            await storage.publish(Hint("host:1"))
            await until(lambda: folder_tree.read_hint(str(made)).address)

    folder_tree.make_secret(str(tmp_path))
    folder_tree.found(str(made := tmp_path / "job"))
    aio.run(lead())
    return made


def remove(tree, *patterns):
    for path in [path for pattern in patterns for path in tree.glob(pattern)]:
        (shutil.rmtree if path.is_dir() else os.unlink)(path)


def test_a_leader_keeps_its_files_fresh_and_no_others(tree, monkeypatch):
    async def story():
        async with term(tree):
            for path in (*own(), checkpoint):
                os.utime(path, OLD)
            await until(lambda: all(path.stat().st_mtime > OLD[1] for path in own()))

    def own():
        return [tree, tree / "format", tree / "data", *tree.glob("head/*"), *tree.glob("data/*"), secret]

    monkeypatch.setattr(folder_arbiter, "REFRESH_S", 0.01)
    secret = Path(folder_tree.secret_path(str(tree.parent)))
    (checkpoint := tree.parent / "checkpoint.pt").touch()
    aio.run(story())
    assert checkpoint.stat().st_mtime == OLD[1]


@pytest.mark.parametrize(
    ("gone", "added", "is_kept"),
    [
        (["format", "head/*"], ["format", "head"], True),
        (["head"], ["head"], True),
        (["format", "hint"], ["format", "hint"], True),
        (["format", "head/*", "data/*"], ["format", "head"], False),
        (["*"], ["format", "data", "hint", "head"], False),
        ([], [], True),
    ],
)
def test_a_damaged_tree_is_completed_and_nothing_is_removed(tree, gone, added, is_kept):
    remove(tree, *gone)
    before = set(tree.rglob("*"))
    assert folder_repair.complete(str(tree), TTL_S) == added
    assert before <= set(tree.rglob("*"))
    assert folder_tree.found(str(tree))
    assert aio.run(stored(tree)) == ({"a": b"1"} if is_kept else {})


def test_an_added_baton_waits_for_the_last_leader_and_outranks_its_hint(tree):
    remove(tree, "head/*")
    (tree / "data/999-aa").write_bytes(b'{"version":[1,0],"crc":1,"chain":[]}\ntorn')
    folder_repair.complete(str(tree), 7.0)
    (baton,) = os.listdir(tree / "head")
    count, _, state, mark = baton.split(".")
    assert int(count) == 1000 > folder_tree.read_hint(str(tree)).beat
    assert (state in os.listdir(tree / "data"), state != "999-aa", mark) == (True, True, "held7001")


def test_launchers_that_start_together_add_one_baton(tree):
    def start(_):
        folder_repair.complete(str(tree), 30.0)
        return folder_tree.found(str(tree))

    remove(tree, "format", "head/*")
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(start, range(8)))) == 1
    assert len(os.listdir(tree / "head")) == 1
    assert not list(tree.parent.glob(".xnew-*"))


@pytest.mark.parametrize("other", ["notes.txt", "data/images.tar", "head/7.aa.none.removed"])
def test_a_tree_with_other_names_stays_as_it_is(tree, other):
    remove(tree, "format", "head/*")
    (tree / other).touch()
    before = set(tree.rglob("*"))
    assert folder_repair.complete(str(tree), TTL_S) == []
    assert set(tree.rglob("*")) == before
    with pytest.raises(FolderError, match="was not made by rendezvousd"):
        folder_tree.found(str(tree))


def test_nothing_is_added_while_a_daemon_leads(tree, monkeypatch):
    def renew(_):
        os.rename(tree / "head/7.aa.none.held60000", tree / "head/8.bb.none.held60000")
        monkeypatch.setattr(folder_repair.time, "monotonic", lambda: float("inf"))

    remove(tree, "format", "head/*")
    (tree / "head/7.aa.none.held60000").touch()
    monkeypatch.setattr(folder_repair, "time", type("Time", (), {"monotonic": lambda: 0.0, "sleep": renew}))
    with pytest.raises(FolderError, match="lacks `format`, and a daemon still leads there") as refusal:
        folder_repair.complete(str(tree), TTL_S)
    assert refusal.value.is_passing
    assert not (tree / "format").exists()


def test_a_standing_daemon_completes_its_tree_and_says_so(tmp_path):
    folder_tree.found(folder_tree.tree_of(str(tmp_path), ""))
    remove(tmp_path / ".xdaemon", "format", "head/*")
    with daemon(tmp_path, "--backend=folder", f"--folder={tmp_path}", "--trust-folder", "--folder-ttl=0.5") as served:
        asyncio.run(until(lambda: "leads now" in served.text()))
        assert "had lost `format`, `head`, perhaps to a cleaner" in served.text()
