"""Hosts with their own addresses, names and /etc/hosts, for the launchers of a test.

The network is in a sandbox, which ends with the test. The launchers are processes of the test, as on one machine.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.chaos import net, sandbox
from tests.support.paths import ROOT

_ENTER = 'hostname "$0" && mount --bind "$1" /etc/hosts && shift && exec "$@"'


@dataclass(frozen=True)
class NamedHost:
    """One host. `inside`: a command that runs its arguments there. The process is the one that was started."""

    name: str
    address: str
    inside: tuple[str, ...]


@contextlib.contextmanager
def named_hosts(
    directory: Path, names: Sequence[str], more: Mapping[str, Sequence[str]] | None = None
) -> Iterator[list[NamedHost]]:
    """Yield hosts on one network that know each other's names. `more`: further names, and the hosts that have them."""
    with subprocess.Popen(
        [sys.executable, "-m", "tests.support.e2e.named_hosts", *names],
        cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as network:  # fmt: skip
        assert network.stdout is not None
        addresses = dict(zip(names, network.stdout.readline().split(), strict=True))
        file = directory / "hosts"
        entries = [("127.0.0.1", "localhost"), *((address, name) for name, address in addresses.items())]
        entries += [(addresses[name], further) for further, those in (more or {}).items() for name in those]
        file.write_text("".join(f"{address} {name}\n" for address, name in entries))
        there = Path(f"/proc/{network.pid}/root", *sandbox.NETNS.parts[1:])
        yield [
            NamedHost(name, address, (
                "nsenter", f"--net={there / name}", "unshare", "--mount", "--uts", "sh", "-c", _ENTER, name, str(file),
            ))
            for name, address in addresses.items()
        ]  # fmt: skip
        # its standard input is closed now, and the sandbox ends


def main() -> None:
    sandbox.enter(die_with_parent=True)
    hosts = net.build({name: number for number, name in enumerate(sys.argv[1:], 2)})
    print(*(host.address for host in hosts.values()), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
