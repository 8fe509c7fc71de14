"""Hosts on one bridge, in network namespaces, each with an address and a cable. Faults change what happens to their
packets."""

from __future__ import annotations

import contextlib
import ctypes
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeVar

from tests.chaos.sandbox import NETNS
from tests.chaos.slow_wire import SlowWire, without_offload

T = TypeVar("T")

NET = "10.77.0"
BRIDGE = "bridge"
Direction = Literal["both", "in", "out"]
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def run(*command: str, text: str = "") -> None:
    """Run a command. Raises CalledProcessError with its output."""
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if done.returncode:
        raise subprocess.CalledProcessError(done.returncode, command, done.stdout, done.stderr + text)


@dataclass(frozen=True)
class Host:
    """One network namespace. Its end of the cable is eth0, and the bridge's end has the name of the host."""

    name: str
    number: int

    @property
    def address(self) -> str:
        return f"{NET}.{self.number}"

    def inside(self, *command: str) -> list[str]:
        """Return the command as it runs on this host. The process is the command itself."""
        return ["nsenter", f"--net={NETNS / self.name}", *command]

    def do(self, call: Callable[[], T]) -> T:
        """Return the result of `call` on this host. It runs in its own thread, whose sockets belong to this host."""
        result: Future[T] = Future()

        def enter() -> None:
            try:
                self._enter()
                result.set_result(call())
            except BaseException as error:  # noqa: BLE001  # the waiting task raises it
                result.set_exception(error)

        threading.Thread(target=enter, name=f"on {self.name}", daemon=True).start()
        return result.result()

    def _enter(self) -> None:
        """Let new sockets of this thread belong to this host."""
        with (NETNS / self.name).open() as namespace:
            if _libc.setns(namespace.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"setns {self.name}")

    def pull(self) -> None:
        """Disconnect the cable, so that there is no carrier."""
        run("ip", "link", "set", self.name, "down")

    def plug(self) -> None:
        run("ip", "link", "set", self.name, "up")

    def drop(self, direction: Direction) -> None:
        """Drop all packets of one direction, or of both. The loopback interface works."""
        hooks = {"in": ("input", "iifname"), "out": ("output", "oifname")}
        chosen = hooks.values() if direction == "both" else [hooks[direction]]
        rules = [
            f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; {name} lo accept; }};"
            for hook, name in chosen
        ]
        run(*self.inside("nft", "-f", "-"), text=f"table inet chaos {{ {' '.join(rules)} }}\n")

    def part(self, others: list[Host]) -> None:
        """Drop all packets between this host and these others."""
        addresses = f"{{ {', '.join(other.address for other in others)} }}"
        rules = [
            f"chain {hook} {{ type filter hook {hook} priority 0; ip {field} {addresses} drop; }};"
            for hook, field in (("input", "saddr"), ("output", "daddr"))
        ]
        run(*self.inside("nft", "-f", "-"), text=f"table inet chaos {{ {' '.join(rules)} }}\n")

    def mend(self) -> None:
        """Stop dropping packets. Without an earlier drop, do nothing."""
        with contextlib.suppress(subprocess.CalledProcessError):
            run(*self.inside("nft", "delete", "table", "inet", "chaos"))

    @contextlib.contextmanager
    def slow(self, delay_s: float, jitter_s: float, seed: int) -> Iterator[None]:
        """Delay every packet of this host in this scope, and sometimes deliver none for a while."""
        with SlowWire(self.name, BRIDGE, delay_s, jitter_s, seed):
            yield


def build(names: dict[str, int], *, has_small_frames: bool = True) -> dict[str, Host]:
    """Create the hosts. `names`: each host's number in the network, from 2 on; 1 is the caller's own. Only in a
    sandbox. `has_small_frames`: as on real cables, with checksums. Large transfers then take much CPU time."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", BRIDGE, "type", "bridge")
    run("ip", "addr", "add", f"{NET}.1/24", "dev", BRIDGE)
    run("ip", "link", "set", BRIDGE, "up")
    hosts = {}
    for name, number in names.items():
        host = hosts[name] = Host(name, number)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", name, "master", BRIDGE, "up")
        run("ip", "-n", name, "link", "set", "lo", "up")
        run("ip", "-n", name, "addr", "add", f"{host.address}/24", "dev", "eth0")
        run("ip", "-n", name, "link", "set", "eth0", "up")
        if has_small_frames:
            without_offload(name)
            host.do(lambda: without_offload("eth0"))
    if has_small_frames:
        without_offload(BRIDGE)
    # While a cable is out of the bridge, only its owner may reply for the bridge's own address.
    Path("/proc/sys/net/ipv4/conf/all/arp_ignore").write_text("1")
    return hosts
