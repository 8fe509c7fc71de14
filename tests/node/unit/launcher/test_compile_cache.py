"""The files of `--compile-cache`, and how long a launcher waits for them."""

import asyncio
import errno
import math
import os
import shutil
import sys
import threading
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv.compat.precompiled_header import unless_cached
from rdzv.node.launcher.compile_cache import archives, carrier, host
from tests.node.unit.agent.agent_node import AgentSim

pytestmark = pytest.mark.smoke


class Host:
    def __init__(self, folder, name, kind="cpu", **options):
        self.local, self.warnings = folder / name, []
        self.local.mkdir()
        self.archives = archives.Archives(
            str(folder / "shared"), kind.split(), str(self.local), self.warnings.append, **options
        )

    def compiles(self, files):
        for name, data in files.items():
            (self.local / name).parent.mkdir(parents=True, exist_ok=True)
            (self.local / name).write_bytes(data)
        return self

    def publish(self, before=math.inf):
        return self.archives.publish(before)

    def take(self):
        self.archives.take(lambda: True)
        return {str(it.relative_to(self.local)): it.read_bytes() for it in self.local.rglob("*") if it.is_file()}


def published(folder):
    return sorted(folder.glob("shared/*/*/0*.zip"))


@pytest.fixture
def archive(tmp_path):
    Host(tmp_path, "first").compiles({"k/a.py": b"kernel" * 9}).publish()
    return published(tmp_path)[0]


def test_only_whole_files_from_before_the_step_are_published(tmp_path):
    library = Path(sys.executable).read_bytes()
    files = {"a.so": library, "torn.so": library[:-1], "empty.so": b"", "locks/a": b"", "k/.1.tmp": b"", "late": b""}
    first = Host(tmp_path, "a").compiles(files)
    os.utime(first.local / "late", (2**32, 2**32))
    (first.local / "link").symlink_to(first.local / "a.so")
    first.publish(2**32 - 1)
    assert Host(tmp_path, "b").take() == {"a.so": library}
    assert Host(tmp_path, "c", kind="other").take() == {}


def test_tritons_paths_lead_into_the_new_folder(tmp_path):
    first, second = Host(tmp_path, "a"), Host(tmp_path, "b")
    first.compiles({"triton/K/__grp__k.json": bytes(first.local / "triton/K/k.cubin")}).publish()
    assert second.take() == {"triton/K/__grp__k.json": bytes(second.local / "triton/K/k.cubin")}


def test_a_fetch_that_is_late_leaves_no_half_kernel(tmp_path):
    kernel = ("__grp__k.json", "k.cubin", "k.json")
    Host(tmp_path, "a").compiles({f"triton/{key}/{name}": b"" for key in "AB" for name in kernel}).publish()
    second = Host(tmp_path, "b")
    second.archives.take(iter([True, False]).__next__)
    *files, last = second.archives.unproven
    assert (sorted(files), last) == (["triton/A/k.cubin", "triton/A/k.json"], "triton/A/__grp__k.json")


def test_workers_without_the_hook_get_the_tuning_and_no_graph_with_a_path(tmp_path):
    kept = {"ab/k.best_config": b"{}", "fxgraph/ab/cpp/entry": b"CompiledFxGraph"}
    files = {**kept, "fxgraph/ab/gpu/entry": b"CompiledFxGraph CachingAutotuner"}
    Host(tmp_path, "a").compiles(files).publish()
    assert (Host(tmp_path, "b").take(), Host(tmp_path, "c", has_hooks=False).take()) == (files, kept)


@pytest.mark.usefixtures("archive")
def test_a_host_notices_that_only_other_kinds_have_archives(tmp_path):
    found = [Host(tmp_path, kind, kind).archives.are_only_of_others() for kind in ("cpu", "other", "new cpu")]
    assert found == [False, True, False]


def test_many_nodes_write_the_same_files_once(tmp_path):
    files = ({"k/a.py": b"", f"fxgraph/ab/key/entry{number}": b""} for number in range(20))
    hosts = [Host(tmp_path, f"h{number}").compiles(it) for number, it in enumerate(files)]
    threads = [threading.Thread(target=it.publish) for it in hosts]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(it.publish() for it in hosts)
    assert len(published(tmp_path)) == 1
    later = Host(tmp_path, "later")
    later.take()
    later.compiles({"fxgraph/ab/key/other-shape": b""}).publish()
    with zipfile.ZipFile(published(tmp_path)[1]) as second:
        assert second.namelist() == ["fxgraph/ab/key/other-shape"]


def test_the_lock_of_a_dead_launcher_is_broken(tmp_path, archive):
    (lock := archive.with_name(archives.LOCK)).touch()
    other = Host(tmp_path, "b").compiles({"b.py": b""})
    assert not other.publish()
    os.utime(lock, (0, 0))
    assert other.publish()
    assert len(published(tmp_path)) == 2


@pytest.mark.parametrize("damage", [lambda data: data[:-9], lambda data: data[:37] + b"\xff" + data[38:]])
def test_a_torn_archive_gives_no_file_and_is_replaced(tmp_path, archive, damage):
    archive.write_bytes(damage(archive.read_bytes()))
    other = Host(tmp_path, "b")
    assert other.take() == {}
    assert list(map(str, other.warnings)) == [f"{archive} is damaged"]
    other.compiles({"k/a.py": b"again"}).publish()
    assert Host(tmp_path, "c").take() == {"k/a.py": b"again"}


@pytest.mark.parametrize(
    ("record", "offset", "value"),
    [(b"PK\3\4", 30, 0), (b"PK\1\2", 10, zipfile.ZIP_BZIP2), (b"PK\5\6", 17, 255)],
    ids=["last file", "method", "offset"],
)
def test_all_files_of_a_damaged_archive_are_published_again(tmp_path, record, offset, value):
    files = {"k/a.py": b"kernel" * 9, "k/b.py": b"other" * 9}
    Host(tmp_path, "a").compiles(files).publish()
    [archive] = published(tmp_path)
    data = bytearray(archive.read_bytes())
    data[data.rindex(record) + offset] = value
    archive.write_bytes(data)
    other = Host(tmp_path, "b")
    assert other.take().items() < files.items()
    assert list(map(str, other.warnings)) == [f"{archive} is damaged"]
    other.compiles(files).publish()
    assert Host(tmp_path, "c").take() == files


@pytest.mark.parametrize("fault", ["mode", "link", "../outside", "k/../../outside", "absolute"])
def test_an_unsafe_archive_is_left_alone(tmp_path, archive, fault):
    if fault == "mode":
        archive.chmod(0o620)
    elif fault == "link":
        archive.symlink_to(archive.rename(tmp_path / "moved"))
    else:
        with zipfile.ZipFile(archive, "a") as changed:
            changed.writestr(str(tmp_path / "outside") if fault == "absolute" else fault, "")
    other = Host(tmp_path, "b")
    assert (other.take(), len(other.warnings)) == ({}, 1)
    assert archive.exists()
    assert not (tmp_path / "outside").exists()


def test_a_folder_that_others_own_or_can_write_is_refused(tmp_path, archive, monkeypatch):
    other = Host(tmp_path, "b")
    archive.parent.chmod(0o770)
    with pytest.raises(archives.UnsafeArchive):
        other.take()
    archive.parent.chmod(0o700)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(archives.UnsafeArchive):
        other.take()


def test_the_cap_removes_only_our_oldest_archives(tmp_path, archive, monkeypatch):
    monkeypatch.setattr(archives, "CAP_BYTES", archive.stat().st_size + 50)
    (foreign := archive.with_name("notes.zip")).write_bytes(bytes(999))
    Host(tmp_path, "b", kind="other").compiles({"b.py": b""}).publish()
    assert [it.parent.name for it in published(tmp_path)] == ["other"]
    with pytest.raises(archives.UnsafeArchive, match="cap"):
        Host(tmp_path, "c").compiles({"big": os.urandom(999)}).publish()
    assert list(archive.parent.iterdir()) == [foreign]


def test_a_full_disk_leaves_nothing_behind(tmp_path, archive, monkeypatch):
    def full(_fd):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10))
    other = Host(tmp_path, "b")
    assert (other.take(), len(other.warnings)) == ({}, 1)
    with pytest.raises(OSError, match="No space"):
        other.compiles({"b.py": b""}).publish()
    assert list(archive.parent.iterdir()) == [archive]


@pytest.mark.parametrize("hangs", [True, False], ids=["hangs", "gone"])
def test_a_folder_in_trouble_costs_one_line_and_one_wait(tmp_path, monkeypatch, hangs):
    released, warnings = threading.Event(), []
    monkeypatch.setattr(host, "kinds_of_host", lambda _: ["cpu"])
    if hangs:
        monkeypatch.setattr(archives.Archives, "_list", lambda _: released.wait() and [])

    async def story():
        cache = carrier.make_carrier(
            str(tmp_path / "gone" / "shared"), {}, pytest.fail, warnings.append, has_hooks=True
        )
        Path(cache.variables[host.INDUCTOR], "kernel.py").touch()  # noqa: ASYNC240
        for wait_s in (0.01, 1e6):
            monkeypatch.setattr(carrier, "WAIT_S", wait_s if hangs else 1e6)
            await cache.before_round(AgentSim().agent)
        await cache.end(has_succeeded=True)
        await cache.close()

    asyncio.run(story())
    released.set()
    assert len(warnings) == 1


def test_hosts_differ_by_cpu_libc_and_torch(tmp_path, monkeypatch):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/__init__.py").touch()
    monkeypatch.setattr(host, "CPU_INFO", tmp_path / "cpuinfo")

    def kind(model=1, mhz=1, libc="2.36", torch="2.13", flags="sse2 avx2"):
        (tmp_path / "cpuinfo").write_text(f"model\t: {model}\ncpu MHz\t: {mhz}\nflags\t: {flags}\n")
        (tmp_path / "torch/version.py").write_text(torch)
        monkeypatch.setattr(host.platform, "libc_ver", lambda: ("glibc", libc))
        return host.kinds_of_host({"PYTHONPATH": str(tmp_path)})[0]

    assert kind(mhz=2) == kind(flags="sse2 md_clear avx2 flush_l1d") == (usual := kind())
    assert usual not in (kind(model=2), kind(flags="sse2 avx2 avx512f"), kind(libc="2.28"), kind(torch="2.14"))


def test_the_users_folders_stay_and_a_network_gets_a_warning(monkeypatch):
    assert host.variables("/own", {}) == {host.INDUCTOR: "/own", host.TRITON: "/own/triton"}
    assert host.variables("/own", {host.TRITON: "/mine"}) == {host.INDUCTOR: "/own"}
    monkeypatch.setattr(host, "file_system", {"/nfs": "nfs4", "/disk": "ext4"}.get)
    assert not host.network_warning({host.INDUCTOR: "/disk"})
    assert host.network_warning({host.TRITON: "/nfs"}).startswith("TRITON_CACHE_DIR=/nfs is on nfs4")


def test_only_a_cached_graph_does_without_the_precompiled_header():
    def after_deserialization():
        return unless_cached(str.upper, "header")

    assert (after_deserialization(), unless_cached(str.upper, "header")) == (None, "HEADER")
