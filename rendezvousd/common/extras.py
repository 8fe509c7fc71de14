"""The command that adds an extra to this installation."""

from __future__ import annotations

import json
import os
import shlex
import sys
import urllib.parse

NAME = "rendezvousd"
# A tool is installed again with all its extras. These packages show which ones it has.
_SIGNS = {"stacks": "py-spy", "http": "aiohttp", "otel": "opentelemetry-sdk", "bucket": "obstore", "torch": "torch"}
_TOOLS = {"uv-receipt.toml": "uv tool install --force", "pipx_metadata.json": "pipx install --force"}


def install_command(extra: str) -> str:
    """Return the command for the installer that has made this environment: uv tool, pipx, uv or pip."""
    for mark, command in _TOOLS.items():
        if os.path.exists(os.path.join(sys.prefix, mark)):
            extras = [name for name, package in _SIGNS.items() if name == extra or _read(package, "METADATA")]
            return f"{command} {shlex.quote(_requirement(','.join(extras)))}"
    python, wanted = shlex.quote(sys.executable), shlex.quote(f"{NAME}[{extra}]")
    if _read(NAME, "INSTALLER").strip() == "uv":
        return f"uv pip install --python {python} {wanted}"
    return f"{python} -m pip install {wanted}"


def _requirement(extras: str) -> str:
    """Return this package with these extras, from the place that it was installed from."""
    origin = json.loads(_read(NAME, "direct_url.json") or "{}")
    url = origin.get("url", "")
    if "vcs_info" in origin:
        return f"{NAME}[{extras}] @ {origin['vcs_info']['vcs']}+{url}@{origin['vcs_info']['commit_id']}"
    if url.startswith("file://"):
        return f"{urllib.parse.unquote(url.removeprefix('file://'))}[{extras}]"
    return f"{NAME}[{extras}] @ {url}" if url else f"{NAME}[{extras}]"


def _read(package: str, name: str) -> str:
    """Return a file of a package's metadata. Empty: there is none."""
    from importlib import metadata  # it takes long, and few starts need it

    try:
        return metadata.distribution(package).read_text(name) or ""
    except metadata.PackageNotFoundError:
        return ""
