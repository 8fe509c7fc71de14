"""The bootstrap stores of a node: the launcher binds their sockets, the store server serves them, and torch on other
nodes uses them."""

from __future__ import annotations

import asyncio
import os
import re
import resource
import signal
import socket
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest

from rdzv import bare
from rdzv.bare import proc_tree
from rdzv.node.processes.facts import HelperEnded
from rdzv.node.processes.ports import NoPort
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.stores import StoreServer, StoresUnavailable
from rendezvousd.common import aio
from tests.support import needs
from tests.support.e2e import harness
from tests.support.e2e.harness import JobHarness
from tests.support.e2e.processes_harness import (
    LIMIT_S,
    SupervisedNode,
    cmdline,
    fds,
    marked,
    node,
    own_descriptors,
    script,
    until,
)
from tests.support.paths import ROOT
from tests.support.ports import own_ports
from tests.support.slow import slow

CLIENT = ROOT / "tests/support/e2e/store_client.py"
# Memory that a store may leave behind in the store server. A smaller limit would measure the allocator.
STORE_KIB = 16


@asynccontextmanager
async def holder_node() -> AsyncIterator[tuple[SupervisedNode, StoreServer]]:
    async with node() as n:
        holder = StoreServer()
        await holder.start(n.supervisor)
        try:
            yield n, holder
        finally:
            await holder.close()


class Client:
    """A process with torch that uses stores as a worker does."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def count(self, port: int) -> int:
        """Connect to the store, add 1 to a key, and return the sum. It is 1 in a new store."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(b"%d\n" % port)
        return int(await aio.wait_for(self._process.stdout.readline(), LIMIT_S))


@asynccontextmanager
async def client() -> AsyncIterator[Client]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, str(CLIENT), stdin=pipe, stdout=pipe)
    try:
        yield Client(process)
    finally:
        process.kill()
        await process.wait()


def refused(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=LIMIT_S).close()
    except ConnectionRefusedError:
        return True
    except ConnectionResetError:  # it was dropped between our connection and its being accepted
        return False
    return False


def has_ipv6() -> bool:
    """Return whether the loopback interface has an IPv6 address."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def can_bind(port: int) -> bool:
    """Return whether a store can have this port. It cannot while a connection of an earlier test is in TIME_WAIT."""
    with suppress(OSError), socket.socket(socket.AF_INET6 if has_ipv6() else socket.AF_INET) as probe:
        probe.bind(("", port))
        return True
    return False


@contextmanager
def free_range(size: int) -> Iterator[tuple[int, int]]:
    """Return a range of unused ports."""
    own = own_ports()
    first = next(port for port in own[: -size + 1 : size] if all(can_bind(port + step) for step in range(size)))
    yield first, first + size - 1


@pytest.mark.slow
def test_an_address_may_be_used_before_torch_is_imported() -> None:
    """Each offer has a new store, which ends when it is dropped."""

    async def story() -> None:
        async with client() as user, holder_node() as (_, holder):
            early = socket.create_connection(("127.0.0.1", await holder.open("a")))
            early.close()
            port = await holder.open("b")
            with pytest.raises(ValueError, match="offer b"):
                await holder.open("b")
            assert [await user.count(port), await user.count(port)] == [1, 2]
            other = await holder.open("c")
            assert other != port
            assert await user.count(other) == 1
            await holder.drop("b")
            await holder.drop("b")
            await until(lambda: refused(port), "the dropped store's port is free")
            assert await user.count(other) == 2, "other stores are not affected"

    asyncio.run(story())


def _has_whole_torch(pid: int) -> bool:
    return (
        b"libtorch_global_deps" in Path(f"/proc/{pid}/maps").read_bytes()
    )  # it is the first module that is loaded then


# Put before a script: torch's store cannot be loaded alone, in one way or another.
PARTS_MISSING = {
    "a version that was not tried": "bare_torch.TRIED = (0, 1), (0, 2)",
    "torch._C cannot be imported alone": "sys.meta_path.insert(0, Refuses())",
}
REFUSES = """
import sys
sys.path.insert(0, {folder!r})
import bare_torch
sys.path.remove({folder!r})
sys.modules["_rdzv_bare.bare_torch"] = bare_torch

class Refuses:
    def find_spec(self, name, path=None, target=None):
        if name == "torch._C" and not hasattr(sys.modules["torch"], "__file__"):
            raise ImportError("not alone")
"""


def test_a_store_needs_only_a_small_part_of_torch() -> None:
    async def story() -> None:
        async with holder_node() as (_, holder), client() as user:
            assert await user.count(await holder.open("a")) == 1
            [pid] = _holders(os.getpid())
            assert not _has_whole_torch(pid)

    asyncio.run(story())


@pytest.mark.parametrize("missing", ["a version that was not tried", slow("torch._C cannot be imported alone")])
def test_if_the_part_cannot_be_loaded_the_whole_of_torch_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: str
) -> None:
    setting = REFUSES.format(folder=str(Path(bare.__file__).parent)) + PARTS_MISSING[missing]
    script(tmp_path / "sitecustomize.py", [setting])
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    async def story() -> None:
        async with holder_node() as (_, holder), client() as user:
            assert await user.count(await holder.open("a")) == 1
            [pid] = _holders(os.getpid())
            assert _has_whole_torch(pid)

    asyncio.run(story())


def test_stores_listen_on_every_address_family() -> None:
    async def story() -> None:
        async with holder_node() as (_, holder):
            port = await holder.open("a")
            socket.create_connection(("127.0.0.1", port)).close()
            if has_ipv6():
                socket.create_connection(("::1", port)).close()

    asyncio.run(story())


@contextmanager
def deaf_name_server(folder: Path) -> Iterator[tuple[list[bytes], list[str]]]:
    """Yield the requests to a name server, and the beginning of a command that uses only this one, and knows no name
    itself."""
    address = f"127.53.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"  # each parallel test has its own
    files = {"resolv.conf": f"nameserver {address}", "nsswitch.conf": "hosts: files dns", "hosts": ""}
    asked: list[bytes] = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((address, 53))
        threading.Thread(target=lambda: asked.extend(iter(lambda: server.recv(512), b"")), daemon=True).start()
        places = [f"mount --bind {script(folder / name, [text])} /etc/{name}" for name, text in files.items()]
        try:
            yield asked, ["unshare", "--mount", "sh", "-c", " && ".join([*places, 'exec "$@"']), "sh"]
        finally:
            server.sendto(b"", server.getsockname())  # ends the thread


@pytest.mark.system(needs.root())
@pytest.mark.parametrize("start", ["exec", slow("zygote")])
def test_no_name_server_is_asked_for_the_clients_of_a_store(jobs: JobHarness, start: str) -> None:
    """torch would ask, and block all other clients until there is a reply or a timeout."""
    with deaf_name_server(jobs.directory) as (asked, beginning):
        jobs.daemon()
        jobs.launch("a", options=[f"--start-method={start}"], before=beginning)
        jobs.world(1)
        [event] = jobs.progress(event="start")

        async def story() -> None:
            async with client() as user:
                assert await user.count(int(event["env"]["MASTER_PORT"])) == 1

        asyncio.run(story())
        assert asked == []


@pytest.mark.slow
def test_fifty_stores_leave_nothing_behind() -> None:
    async def story() -> None:
        async with client() as user, holder_node() as (n, holder):
            await until(lambda: _holders(os.getpid()), "the holder has started")
            [pid] = _holders(os.getpid())

            async def one(offer: str) -> None:
                port = await holder.open(offer)
                assert await user.count(port) == 1
                await holder.drop(offer)
                await until(lambda: refused(port), "the port is free")

            for number in range(5):
                await one(f"first-{number}")
            ours, of_holder, of_spawner = own_descriptors(), fds(pid), fds(n.supervisor.spawner_pid)
            threads, kib = _threads_and_kib(pid)
            for number in range(50):
                await one(str(number))
            assert own_descriptors() - ours == set()
            assert fds(n.supervisor.spawner_pid) == of_spawner
            # A store frees its port before the rest, so both counts may include a part of the last one.
            await until(lambda: fds(pid) <= of_holder, "the holder has closed its descriptors")
            await until(lambda: _threads_and_kib(pid)[0] <= threads, "its threads have ended")
            assert _threads_and_kib(pid)[1] - kib <= 50 * STORE_KIB

    asyncio.run(story())


def _holders(below: int) -> list[int]:
    """Return the store servers that descend from a process."""
    return [pid for pid in proc_tree.descendants(below) if b"store_server.py" in cmdline(pid)]


def _threads_and_kib(pid: int) -> tuple[int, int]:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"Threads:\s+(\d+)", status)[0]), int(re.findall(r"VmRSS:\s+(\d+)", status)[0])


def test_each_port_of_the_range_is_used_once_and_its_end_is_explained() -> None:
    async def story() -> None:
        with free_range(4) as (first, last), socket.socket() as stranger:
            stranger.bind(("127.0.0.1", first))
            stranger.listen()
            async with holder_node() as (_, holder):
                ports = set()
                for offer in ("a", "b", "c"):
                    ports.add(await holder.open(offer, (first, last)))
                    await holder.drop(offer)
                assert ports == set(range(first + 1, last + 1)), (
                    "not the port of another program, and none twice, though dropped"
                )
                with pytest.raises(NoPort, match=rf"no free port in {first}-{last}: 1 in use, 3 used within the last"):
                    await holder.open("d", (first, last))
                await holder.open("d")

    asyncio.run(story())


def test_a_port_that_may_not_be_used_is_named() -> None:
    async def story() -> None:
        async with holder_node() as (_, holder):
            try:
                await holder.open("a", (1, 1))
            except NoPort as problem:
                assert "port 1" in str(problem)  # noqa: PT017  root may listen there

    asyncio.run(story())


@contextmanager
def descriptors_left(count: int) -> Iterator[None]:
    """Let this process open this many more descriptors in this scope."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    plugs: list[int] = []
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, before[1]))
    try:
        with suppress(OSError):
            while True:
                plugs.append(os.dup(0))
        for _ in range(count):
            os.close(plugs.pop())
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
        for plug in plugs:
            os.close(plug)


@pytest.mark.slow
def test_without_descriptors_there_is_no_store_and_later_there_is_one() -> None:
    async def play() -> None:
        async with holder_node() as (n, holder), client() as peer:
            for left in (0, 1):  # none to listen with; none for the copy of the store server
                with descriptors_left(left), pytest.raises(NoPort, match="Too many open files"):
                    await holder.open(f"offer-{left}")
            assert await peer.count(await holder.open("offer-1")) == 1
            await holder.close()
            await n.supervisor.stop_helper(StoreServer.NAME)
            for left in (1, 2):  # no connection; no stdio for the store server
                with descriptors_left(left), pytest.raises(SpawnError, match="Too many open files"):
                    await holder.start(n.supervisor)
            await holder.start(n.supervisor)
            assert await peer.count(await holder.open("offer-2")) == 1

    asyncio.run(play())


@pytest.mark.slow
def test_a_dead_store_server_is_reported_and_a_new_one_serves() -> None:
    async def story() -> None:
        async with client() as user, holder_node() as (n, holder):
            port = await holder.open("a")
            assert await user.count(port) == 1
            [pid] = _holders(os.getpid())
            os.kill(pid, signal.SIGKILL)
            end = await n.fact(HelperEnded)
            assert end == HelperEnded(name=StoreServer.NAME, exit_code=0, signal=signal.SIGKILL)
            assert refused(port)
            await until(lambda: not holder.running, "the wire's end is noticed")
            with pytest.raises(StoresUnavailable):
                await holder.open("b")
            await holder.start(n.supervisor)
            again = await holder.open("a")
            assert again != port
            assert await user.count(again) == 1
            [pid] = _holders(os.getpid())
            assert _has_whole_torch(pid), "in case the small part of torch killed the first one"

    asyncio.run(story())


def _use_python_without_torch(folder: Path, monkeypatch: pytest.MonkeyPatch, first: str = "") -> None:
    """`first`: a shell command that runs before Python starts."""
    bare = script(folder / "python", ["#!/bin/sh", first, f'exec {sys.executable} -S "$@"'])
    bare.chmod(0o755)
    monkeypatch.setenv("PYTHON_EXEC", str(bare))


def test_a_store_server_without_torch_reports_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    _use_python_without_torch(tmp_path, monkeypatch)

    async def story() -> None:
        async with node() as n:
            holder = StoreServer()
            await holder.start(n.supervisor)
            assert (await n.fact(HelperEnded)).exit_code == 1
            await until(lambda: not holder.running, "the wire's end is noticed")
            with pytest.raises(StoresUnavailable, match="No module named 'torch'"):
                await holder.open("a")

    asyncio.run(story())


@pytest.mark.parametrize("first", ["open", "its end"])
def test_a_paused_launcher_finds_the_error_of_its_store_server_and_offers_no_dead_store(monkeypatch, tmp_path, first):
    """The event loop is the launcher. It sees the server's last message only after another event."""
    go = tmp_path / "go"
    _use_python_without_torch(tmp_path, monkeypatch, f"while [ ! -e {go} ]; do sleep 0.01; done")

    async def story() -> None:
        async with holder_node() as (n, holder):
            await until(lambda: _holders(os.getpid()), "the store server has started")
            go.touch()
            harness.until(lambda: not proc_tree.children(n.supervisor.spawner_pid), "it has ended")
            if first == "open":
                await holder.open("a")
            holder.notice_end()
            assert holder.unusable
            with pytest.raises(StoresUnavailable, match="No module named 'torch'"):
                await holder.open("b")

    asyncio.run(story())


def test_the_store_server_ends_with_its_connection() -> None:
    async def story() -> None:
        async with node() as n:
            holder = StoreServer()
            await holder.start(n.supervisor)
            await holder.close()
            assert (await n.fact(HelperEnded)).exit_code == 0
            assert marked(n.mark) == []

    asyncio.run(story())


@pytest.mark.slow
def test_a_script_with_its_own_rendezvous_is_told_where_the_store_is(jobs: JobHarness) -> None:
    """As with torchrun, no rank opens a store: each waits for one until its timeout."""
    with free_range(2) as (port, _):
        code = [
            "import datetime, torch.distributed",
            f"torch.distributed.init_process_group('gloo', init_method='tcp://127.0.0.1:{port}', rank=0, world_size=1,",
            "    timeout=datetime.timedelta(seconds=1))",
        ]
        launcher = jobs.run("host", str(script(jobs.directory / "script.py", code)))
        assert launcher.ends() == 1
    launcher.prints(
        rf"^warning: rank 0 waited for a store at 127.0.0.1 port {port}; the round's store is at port \d+; "
    )
