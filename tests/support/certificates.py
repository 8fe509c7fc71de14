"""Certificates for tests: a CA, and certificates of it for a daemon and clients on this host."""

from __future__ import annotations

import subprocess
from pathlib import Path

HERE = "DNS:localhost,IP:127.0.0.1,IP:::1"
KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


def make_certificates(directory: Path) -> None:
    """Write ca.crt, ca.key, server.crt, server.key, client.crt and client.key."""
    make_ca(directory)
    for name in ("server", "client"):
        make_certificate(directory, name)


def make_ca(directory: Path, name: str = "ca") -> None:
    """Write a CA's certificate and key."""
    _run(directory, f"openssl req -x509 {KEY} -days 9 -subj /CN=test-{name} -keyout {name}.key -out {name}.crt")


def make_certificate(directory: Path, name: str, *, names: str = HERE, ca: str = "ca", days: int = 9) -> None:
    """Write NAME.crt and NAME.key. Its common name is `name`. `names`: its alternative names. `days`: how long it is
    valid; it has expired if this is negative. Both files replace older ones at once, first the key."""
    _run(
        directory,
        f"""
        printf 'subjectAltName={names}' > {name}.names
        openssl req {KEY} -subj /CN={name} -keyout {name}.key.new -out {name}.csr
        openssl x509 -req -in {name}.csr -CA {ca}.crt -CAkey {ca}.key -set_serial 0x$(openssl rand -hex 8) \
          -days {days} -extfile {name}.names -out {name}.crt.new
        mv {name}.key.new {name}.key
        mv {name}.crt.new {name}.crt""",
    )


def _run(directory: Path, script: str) -> None:
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True, capture_output=True)
