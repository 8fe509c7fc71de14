"""Named hosts that each run the system's sshd, and a head host that can log in to them.

Keys and configurations are in the test's folder. The `ssh` on the head's PATH is the system's, with that configuration.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from tests.chaos import sandbox
from tests.support import needs
from tests.support.e2e.harness import RDZVRUN, JobHarness, LauncherProcess, until
from tests.support.e2e.named_hosts import NamedHost, named_hosts

HEAD = "head"
SSHD = "/usr/sbin/sshd"
_PASSED_TO_SESSIONS = ("RDZV_TEST_MARK", "HARNESS_DIR", "HARNESS_NODE")


def missing() -> str:
    return sandbox.missing() or needs.program(SSHD) or needs.program("ssh")


class SshHosts:
    def __init__(self, jobs: JobHarness, hosts: Sequence[NamedHost]) -> None:
        self._jobs = jobs
        self.hosts = {host.name: host for host in hosts}
        self.folder = folder = jobs.directory / "ssh"
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        (folder / "bin").mkdir(parents=True)
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
        (folder / "known_hosts").write_text(f"{','.join(self.hosts)},localhost {(folder / 'host.pub').read_text()}")
        (folder / "config").write_text(
            f"IdentityFile {folder}/user\nIdentitiesOnly yes\nIdentityAgent none\n"
            f"UserKnownHostsFile {folder}/known_hosts\nGlobalKnownHostsFile /dev/null\n"
        )
        (folder / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/config "$@"\n')
        (folder / "bin/ssh").chmod(0o755)

    def boot(self, name: str, *, before: str = ":", keys: str = "user.pub") -> None:
        """Start the sshd of a host. `before`: a shell command that changes the host's own mounts."""
        environment = self._jobs.environment(name)
        variables = " ".join(f"{it}={environment[it]}" for it in _PASSED_TO_SESSIONS)
        config, log = self.folder / f"{name}.conf", self.folder / f"{name}.log"
        config.write_text(
            f"HostKey {self.folder}/host\nAuthorizedKeysFile {self.folder}/{keys}\nStrictModes no\nPidFile none\n"
            f"PasswordAuthentication no\nKbdInteractiveAuthentication no\nSetEnv HOME={self.folder} {variables}\n"
        )
        log.write_text("")
        line = f"mount -t tmpfs run /run && mkdir -m 755 /run/sshd && {before} && exec {SSHD} -D -f {config} -E {log}"
        server = self._servers[name] = subprocess.Popen([*self.hosts[name].inside, "sh", "-c", line])
        until(lambda: "listening" in log.read_text(), f"sshd of {name} listens", lambda: server.poll() is not None)

    def run(
        self, *arguments: str, env: Mapping[str, str] | None = None, directory: Path | None = None, on: str = HEAD
    ) -> LauncherProcess:
        """Start a command on the head host, or on another one."""
        env = {"PATH": f"{self.folder}/bin:{RDZVRUN.parent}:{os.environ['PATH']}", **(env or {})}
        inside = (*self.hosts[on].inside, "env", "--unset=HARNESS_NODE", "--unset=XDG_STATE_HOME")  # of each login
        return self._jobs.start(on, *inside, *arguments, env=env, directory=directory or self._jobs.directory)

    def processes(self, name: str) -> list[psutil.Process]:
        """Return the live processes in the network namespace of a host."""
        namespace = os.stat(self.hosts[name].inside[1].removeprefix("--net="))
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError, psutil.Error):
                if os.path.samestat(os.stat(f"/proc/{process.pid}/ns/net"), namespace):
                    found.append(process)
        return found

    def kill(self, name: str) -> None:
        """Kill all processes of a host. They are stopped first, so that none notices the end of another."""
        while processes := self.processes(name):
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for process in processes:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.send_signal(number)
        if server := self._servers.pop(name, None):
            server.wait()

    @contextlib.contextmanager
    def cut(self, name: str) -> Iterator[None]:
        """Drop all packets between a host and the others in this scope."""
        chains = " ".join(
            f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; {side} lo accept; }};"
            for hook, side in (("input", "iifname"), ("output", "oifname"))
        )
        subprocess.run([*self.hosts[name].inside, "nft", f"table inet cut {{ {chains} }}"], check=True)
        try:
            yield
        finally:
            subprocess.run([*self.hosts[name].inside, "nft", "delete table inet cut"], check=True)


@contextlib.contextmanager
def ssh_hosts(jobs: JobHarness, names: Sequence[str]) -> Iterator[SshHosts]:
    """Yield the hosts. None of them runs an sshd yet."""
    with named_hosts(jobs.directory, (HEAD, *names)) as hosts:
        cluster = SshHosts(jobs, hosts)
        try:
            yield cluster
        finally:
            for host in hosts:
                cluster.kill(host.name)
