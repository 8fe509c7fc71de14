"""A real folder: its tree, its secret, and what happens when it is damaged, full or hung.

`.ci/run nfs` runs this on NFS. The two mounts are then separate clients with their own caches.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rdzv import ctl
from rdzv.net.arbiters import Folder
from rdzv.net.resolver import Resolver
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.connection.candidacy import Role
from rdzv.node.hosting import moving
from rdzv.node.hosting.host_rule import HostingError
from rdzv.node.hosting.meeting import meet
from rdzv.node.hosting.own_daemon import NotServing
from rdzv.operator.failures import ExitCode
from rendezvousd.backends import folder_sweep
from rendezvousd.backends.baton import Baton
from rendezvousd.backends.folder_files import Files
from rendezvousd.common import aio, folder_tree
from rendezvousd.common.clock import boottime
from rendezvousd.common.folder_tree import FolderError
from rendezvousd.common.hints import Hint, escaped, unescaped
from rendezvousd.core.errors import NotLeader
from rendezvousd.leader.folder_arbiter import FolderArbiter
from tests.support.etcd import until
from tests.support.mutations import mutated

MOUNTS = os.environ.get("RENDEZVOUSD_TEST_MOUNTS", "").split()


@pytest.fixture
def folders(tmp_path):
    """Return one folder as two hosts see it."""
    if not MOUNTS:
        return str(tmp_path), str(tmp_path)
    name = os.path.basename(tempfile.mkdtemp(dir=MOUNTS[0]))
    return tuple(os.path.join(mount, name) for mount in MOUNTS)


@pytest.fixture
def trees(folders):
    found = [folder_tree.tree_of(folder, "job") for folder in folders]
    for tree in found:
        folder_tree.found(tree)
    return found


@contextlib.asynccontextmanager
async def leading(tree, ttl_s=30.0):
    arbiter = FolderArbiter(Files(tree), "id", ttl_s)
    try:
        async with arbiter.term() as storage:
            storage.arbiter = arbiter
            yield storage
    finally:
        await arbiter.close()


async def write(tree, **records):
    async with leading(tree) as storage:
        await storage.stores("stores").write("x", records)


async def read(tree):
    async with leading(tree) as storage:
        return await storage.stores("stores").load("x")


def test_launchers_that_start_together_share_one_tree_and_one_secret(folders):
    def start(number):
        folder = folders[number % 2]
        return folder_tree.secret(folder, make=True), folder_tree.found(folder_tree.tree_of(folder, "job"))

    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(start, range(8)))) == 1
    assert sorted(os.listdir(folders[1])) == [f".xsecret-{os.geteuid()}", "job"]
    assert {path.stat().st_mode & 0o077 for path in Path(folders[1]).rglob("*")} == {0}


def founds_again(trees, monkeypatch):
    aio.run(write(trees[0], a=b"1"))
    with monkeypatch.context() as patch:
        isdir, stale = os.path.isdir, iter([False])
        patch.setattr(os.path, "isdir", lambda path: next(stale, isdir(path)))  # as with a stale cache
        folder_tree.found(trees[1])
    assert len(os.listdir(f"{trees[1]}/head")) == 1
    assert aio.run(read(trees[1])) == {"a": b"1"}


def test_no_baton_is_made_in_an_existing_tree(trees, monkeypatch):
    founds_again(trees, monkeypatch)
    bug = (folder_tree.found, "os.rename(new, tree)", "shutil.copytree(new, tree, dirs_exist_ok=True)")
    with mutated(*bug), pytest.raises(AssertionError):
        founds_again(trees, monkeypatch)


def test_the_state_and_the_hint_pass_between_hosts(trees):
    async def story():
        for count in range(10):
            async with leading(trees[count % 2]) as storage:
                stores = storage.stores("stores")
                assert await stores.load("x") == ({"count": b"%d" % (count - 1)} if count else {})
                await stores.write("x", {"count": b"%d" % count})
                await storage.publish(Hint(f"host:{count + 1}"))
                await until(lambda: folder_tree.read_hint(trees[1 - count % 2]).address == f"host:{count + 1}")  # noqa: B023

    aio.run(story())


def test_a_deposed_leader_cannot_write(trees):
    async def story():
        with contextlib.closing(Files(trees[0])) as files:
            paused = Baton(files, 0.5, boottime)
            assert await paused.take()
            async with leading(trees[1]) as storage:
                with pytest.raises(NotLeader):
                    paused.check()
                await storage.stores("stores").write("x", {"a": b"1"})
                with pytest.raises(FileNotFoundError):
                    await paused.renew("99-0")
        assert await read(trees[0]) == {"a": b"1"}

    aio.run(story())


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        (lambda path: path.unlink(), "is missing"),
        (lambda path: path.write_bytes(path.read_bytes()[:-1] + b"2"), "its checksum is wrong"),
        (lambda path: path.write_bytes(b""), "is damaged"),
        (lambda path: path.write_bytes(path.read_bytes().replace(b"[1,0]", b"[2,0]")), "has format 2.0"),
    ],
)
def test_a_state_that_cannot_be_read_is_an_error_and_stays(trees, damage, text):
    aio.run(write(trees[0], a=b"1"))
    (path,) = Path(trees[0], "data").iterdir()
    whole = path.read_bytes()
    damage(path)
    with pytest.raises(NotLeader, match=text):
        aio.run(read(trees[0]))
    path.write_bytes(whole)
    assert aio.run(read(trees[1])) == {"a": b"1"}


def test_a_tree_of_format_1_0_is_read(tmp_path):
    tree = tmp_path / "job"
    for name in ("", "head", "data", "hint"):
        (tree / name).mkdir(0o700)
    (tree / "format").write_text("1.0 0123456789ab\n")
    (tree / "head/4.00ff.3-bb.held1").touch()
    first, second = b"\x81\xa8stores/x\x82\xa1a\xc4\x011\xa1b\xc4\x012", b"\x81\xa8stores/x\x81\xa1a\xc0"
    (tree / "data/2-aa").write_bytes(b'{"version":[1,0],"crc":2332931771,"chain":[]}\n' + first)
    (tree / "data/3-bb").write_bytes(b'{"version":[1,0],"crc":1967655644,"chain":["2-aa"]}\n' + second)
    assert folder_tree.found(str(tree)) == "0123456789ab"
    assert aio.run(read(str(tree))) == {"b": b"2"}
    (tree / "format").write_text("2.0 0123456789ab\n")
    with pytest.raises(FolderError, match=r"has format 2\.0, and this version reads 1\.x"):
        folder_tree.found(str(tree))


def test_a_write_waits_while_the_folder_is_full_and_the_term_continues(trees, monkeypatch):
    def full(path, data):
        Path(path).touch()
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    async def story():
        async with leading(trees[0]) as storage:
            with monkeypatch.context() as patch:
                patch.setattr(folder_tree, "write_file", full)
                writing = asyncio.ensure_future(storage.stores("stores").write("x", {"a": b"1"}))
                await until(lambda: "raise the quota" in storage.arbiter.trouble())
                assert not writing.done()
                assert storage.stores("stores").no_space()
            await writing
            assert not storage.arbiter.trouble()
        assert await read(trees[1]) == {"a": b"1"}

    aio.run(story())


def test_a_state_file_that_was_removed_is_written_again(trees):
    async def story():
        async with leading(trees[0], 1.0) as storage:
            await storage.stores("stores").write("x", {"a": b"1"})
            os.unlink(f"{trees[0]}/data/{storage.arbiter._baton.name.state}")
            await until(lambda: any(storage.arbiter._baton.name.state == it for it in os.listdir(f"{trees[0]}/data")))
        assert await read(trees[1]) == {"a": b"1"}

    aio.run(story())


@pytest.mark.parametrize(
    ("module", "call", "text"),
    [
        (os, "rename", "has not confirmed this daemon's leadership in time"),
        (folder_tree, "sync_directory", "not respond"),
    ],
)
def test_a_leader_in_a_hung_folder_stops_answering_and_loses_nothing(trees, monkeypatch, module, call, text):
    back, whole = threading.Event(), getattr(module, call)
    monkeypatch.setattr("rendezvousd.backends.baton.SYNC_TTLS", 1)

    def hung(path, *more):
        if "/head" in str(path):
            back.wait()
        whole(path, *more)

    async def hang():
        async with leading(trees[0], 1.0) as storage:
            await storage.stores("stores").write("x", {"a": b"1"})
            monkeypatch.setattr(module, call, hung)
            await storage.stores("stores").write("x", {"b": b"2"})

    try:
        with pytest.raises(NotLeader, match=text):
            aio.run(hang())
    finally:
        back.set()
    assert aio.run(read(trees[1]))["a"] == b"1"


def test_a_client_of_a_hung_folder_gets_an_error_and_starts_one_thread(folders, monkeypatch):
    back, calls = threading.Event(), []
    monkeypatch.setattr(folder_tree, "read_hint", lambda tree: calls.append(tree) or back.wait())
    resolver = Resolver(Folder(folders[0]), "job")
    for _ in range(3):
        with pytest.raises(OSError, match="does not respond"):
            resolver.hint(0.05)
    monkeypatch.setattr("rdzv.net.resolver.LOOK_S", 0.05)
    with pytest.raises(OSError, match="does not respond"):
        resolver.run_ids()
    back.set()
    assert len(calls) <= 1


def test_only_trees_of_jobs_that_ended_long_ago_are_removed(folders):
    async def story():
        for name in ("old", "recent", "interrupted"):
            folder_tree.found(tree := folder_tree.tree_of(folders[0], name))
            async with leading(tree) as storage:
                if name != "interrupted":
                    await storage.retire(b"the end", 300.0)

    aio.run(story())
    os.makedirs(f"{folders[0]}/not ours/head")
    for name in ("old", "interrupted", "not ours"):
        os.utime(f"{folders[0]}/{name}/head", (0, 0))
    folder_sweep.sweep(folders[1])
    assert sorted(os.listdir(folders[1])) == ["interrupted", "not ours", "recent"]


@pytest.mark.parametrize(
    ("kind", "shared", "text"),
    [
        ("nfs4", True, ""),
        ("lustre", True, ""),
        ("ext4", False, ""),
        ("beegfs", True, ""),
        ("wekafs", True, ""),
        ("ext4", True, "is on ext4, which is local: if all nodes run on this machine, add --vouch"),
        ("fuse.s3fs", False, "is on fuse.s3fs, which is not known to rename files atomically"),
    ],
)
def test_a_file_system_must_be_known(tmp_path, monkeypatch, kind, shared, text):
    (mount := tmp_path / "a b").mkdir()
    point = str(mount).replace(" ", "\\040")
    lines = [("/", "xfs"), (point, "autofs"), (point, kind), (f"{point}/meeting", "vfat")]
    (tmp_path / "mounts").write_text("".join(f"1 0 8:1 / {at} rw shared:1 - {it} source rw\n" for at, it in lines))
    monkeypatch.setattr(folder_tree, "MOUNTS", str(tmp_path / "mounts"))
    with pytest.raises(FolderError, match=text) if text else contextlib.nullcontext():
        folder_tree.prepare(f"{mount}/meet", shared=shared, vouch="--vouch")
    assert (mount / "meet").exists() == (not text)
    folder_tree.prepare(f"{mount}/meet", shared=shared, vouch="")
    assert folder_tree.default_ttl_s(f"{mount}/meet") == (20 if kind == "lustre" else 5)


def test_the_real_file_system_is_recognised(folders):
    folder = folders[0] if MOUNTS else "/dev/shm"
    assert folder_tree.file_system(f"{folder}/meet") in (("nfs", "nfs4") if MOUNTS else ("tmpfs",))


@pytest.mark.parametrize(
    ("call", "number", "text"),
    [("link", errno.EPERM, "has no hard links"), ("open", errno.EROFS, "Read-only file system; mount it for writing")],
)
def test_a_folder_that_cannot_be_used_is_named(folders, monkeypatch, call, number, text):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        with pytest.raises(FolderError, match=f"the folder {folders[0]} .*{text}"):
            folder_tree.secret(folders[0], make=True)
    assert os.listdir(folders[0]) == []


def test_files_that_others_can_read_or_have_made_are_refused(folders, trees, monkeypatch):
    folder_tree.secret(folders[0], make=True)
    os.chmod(f"{folders[0]}/.xsecret-{os.geteuid()}", 0o644)
    with pytest.raises(FolderError, match="is open to other users"):
        folder_tree.secret(folders[0], make=True)
    shutil.rmtree(f"{trees[0]}/head")
    os.unlink(f"{trees[0]}/format")
    with pytest.raises(FolderError, match="was not made by rendezvousd"):
        folder_tree.found(trees[0])
    lstat = os.lstat
    monkeypatch.setattr(os, "lstat", lambda path: os.stat_result((*lstat(path)[:4], 54321, *lstat(path)[5:])))
    with pytest.raises(FolderError, match="belongs to another user"):
        folder_tree.found(trees[0])


def enter(folder, **environ):
    """Return the meeting of a launcher, and its token."""
    options = NodeOptions(arbiter=Folder(folder), run_id="job", node_name="a")
    return meet(options, environ), environ["RENDEZVOUSD_TOKEN"]


def test_root_needs_a_token_for_a_tree_of_nobody(folders, trees, monkeypatch):
    lstat = os.lstat
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(folder_tree, "NOBODY", 54321)  # on NFS, new files get the real one
    monkeypatch.setattr(os, "lstat", lambda path: os.stat_result((*lstat(path)[:4], 54321, *lstat(path)[5:])))
    with pytest.raises(HostingError, match=r"its owner is 54321.*RENDEZVOUSD_TOKEN"):
        enter(folders[0])
    assert "its owner is 54321" in enter(folders[0], RENDEZVOUSD_TOKEN="own")[0].warnings[0]


def test_a_file_server_may_map_the_owner(folders, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 54321)  # new files get another one
    (first, token), (second, same) = enter(folders[0]), enter(folders[1])
    assert (first.tree_id, token) == (second.tree_id, same)
    assert ["RENDEZVOUSD_TOKEN" in it for it in first.warnings] == [True]
    assert enter(folders[0], RENDEZVOUSD_TOKEN="mine")[0].warnings == ()


def open_to_group(folder):
    """Do what Kubernetes does for a pod's fsGroup."""
    for path in Path(folder).rglob("*"):
        path.chmod(path.stat().st_mode | (0o2070 if path.is_dir() else 0o060))


def test_files_that_were_opened_to_the_group_are_closed_and_keep_the_secret(folders):
    def modes():
        return {path.stat().st_mode & 0o077 for path in Path(folders[0]).iterdir()}

    first, token = enter(folders[0])
    open_to_group(folders[0])
    again, same = enter(folders[0])
    assert (same, modes(), ["was open to group" in it for it in again.warnings]) == (token, {0}, [True])
    open_to_group(folders[0])
    folder_tree.check_takeover(f"{folders[0]}/job", first.tree_id)
    assert modes() == {0}


def test_files_that_cannot_be_closed_need_a_token(folders, monkeypatch):
    enter(folders[0])
    open_to_group(folders[0])
    monkeypatch.setattr(os, "chmod", lambda *_: None)
    with pytest.raises(HostingError, match="set the same RENDEZVOUSD_TOKEN"):
        enter(folders[0])
    assert ["open to other users" in it for it in enter(folders[0], RENDEZVOUSD_TOKEN="mine")[0].warnings] == [True]


def test_a_full_folder_is_no_mistake_of_the_user(folders, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(folder_tree, "write_file", full)
    with pytest.raises(NotServing, match="free some space"):
        enter(folders[0])


def test_a_job_of_one_node_publishes_an_address_that_other_hosts_reach(folders, monkeypatch):
    monkeypatch.setattr("rdzv.node.hosting.meeting.host_address", lambda: "10.9.0.1")
    assert enter(folders[0])[0].address == "10.9.0.1"


def test_a_takeover_that_has_become_impossible_is_reported(folders, monkeypatch):
    async def story():
        meeting, news = enter(folders[0])[0], []
        host = moving.MovingHost(meeting, moving.watch_leader(meeting, print), None, log=print, news=news.append)
        host._role = Role.READY
        checking = asyncio.ensure_future(host._check_folder())
        os.rename(f"{folders[0]}/job/format", f"{folders[0]}/format")
        await until(lambda: news)
        os.rename(f"{folders[0]}/format", f"{folders[0]}/job/format")
        await until(lambda: news[1:])
        checking.cancel()
        return [it.partition(": /")[0] for it in news]

    monkeypatch.setattr(moving, "CHECK_S", 0.01)
    assert aio.run(story()) == ["warning: no takeover is possible", "a takeover is possible again"]


def test_wait_needs_no_daemon_before_and_after_a_job(folders, monkeypatch):
    def wait(goal, timeout_s=60):
        endpoint = f"--endpoint=file://{folders[0]}/new"
        return ctl.run(["wait", "job", f"--for={goal}", f"--timeout={timeout_s}", endpoint], {})

    async def job():
        os.mkdir(f"{folders[0]}/new")
        folder_tree.found(tree := f"{folders[0]}/new/job")
        async with leading(tree) as storage:
            await storage.publish(Hint("host:1", "ab", 1, outcome="succeeded"))

    monkeypatch.setattr("rdzv.operator.follow._rest", lambda *_: None)
    assert wait("running", 0.05) == ExitCode.TIMED_OUT
    monkeypatch.setattr("rdzv.operator.follow._rest", lambda *_: aio.run(job()))
    assert wait("running") == ExitCode.DONE
    monkeypatch.setattr("rdzv.operator.follow._rest", lambda *_: None)
    assert (wait("succeeded"), wait("failed")) == (ExitCode.DONE, ExitCode.FAILED)
    assert wait("running", 0.05) == ExitCode.TIMED_OUT, "it waits for the next job"
    os.utime(f"{folders[0]}/new/job/hint", (0, 0))
    assert wait("succeeded", 0.05) == ExitCode.TIMED_OUT, "an old outcome does not count"


def test_each_run_id_has_its_own_directory():
    ids = ["a", "..", ".", "a/b", "a.2fb", ".xdaemon", "ü\n", "ü" * 128, "ü" * 127 + "u"]
    names = [escaped(it) for it in ids]
    assert len(set(names)) == len(ids)
    assert not any("/" in name or name.startswith((".x", "..")) or len(name) > 200 for name in names)
    assert [unescaped(name) for name in names[:-2]] == ids[:-2]
