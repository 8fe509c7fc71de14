"""An etcd with users and TLS."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.etcd import EtcdMember


def lock_up(member: EtcdMember) -> None:
    """Enable authentication. root may do everything, guest may only read /open."""
    for name in ("root", "guest"):
        member.ask("auth/user/add", name=name, password=f"{name}'s")
        member.ask("auth/role/add", name=name)
        member.ask("auth/user/grant", user=name, role=name)
    member.ask("auth/enable")


@dataclass(frozen=True)
class Authority:
    """A CA in a directory, and its certificates: NAME.pem with NAME.key."""

    directory: Path
    name: str = "ca"

    def __post_init__(self) -> None:
        self.directory.mkdir(exist_ok=True)
        self._openssl(f"req -x509 {_NEW} -keyout {self.name}.key -out {self.name}.pem -days 2 -subj /CN={self.name}")

    def sign(self, name: str, san: str = "IP:127.0.0.1", days: int = 2) -> Path:
        """Make a certificate for clients and servers. Return its path without the ending."""
        (self.directory / "names").write_text(f"subjectAltName={san}\nextendedKeyUsage=serverAuth,clientAuth\n")
        ca = f"-CA {self.name}.pem -CAkey {self.name}.key -CAcreateserial"
        self._openssl(f"req {_NEW} -keyout {name}.key -out request -subj /CN={name}")
        self._openssl(f"x509 -req -in request {ca} -out {name}.pem -days {days} -extfile names")
        return self.directory / name

    @property
    def pem(self) -> Path:
        return self.directory / f"{self.name}.pem"

    def _openssl(self, command: str) -> None:
        subprocess.run(["openssl", *command.split()], cwd=self.directory, check=True, capture_output=True)


_NEW = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"


def speak_tls(member: EtcdMember, certificate: Path, clients: Authority | None = None) -> None:
    """Restart the member with this certificate. `clients`: the CA of its clients."""
    mine = ("--cert-file", "--key-file", "--trusted-ca-file", "--client-cert-auth", "--listen-client", "--advertise-cl")
    member.kill()
    member.options = [option for option in member.options if not option.startswith(mine)]
    member.options += [
        f"--cert-file={certificate}.pem",
        f"--key-file={certificate}.key",
        f"--listen-client-urls=https://{member.endpoint}",
        f"--advertise-client-urls=https://{member.endpoint}",
    ]
    if clients is not None:
        member.options += [f"--trusted-ca-file={clients.pem}", "--client-cert-auth"]
    member.start()
