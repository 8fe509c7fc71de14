"""What each release offered and stored. `python -m tests.releases.record VERSION` writes its folder, once."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
COMMITS = {"0.1": "5330021", "0.2": "1c8a458", "0.3": "a6814b5"}


def check_out(version, directory):
    """Extract a release, and return the environment in which its programs run. Raises CalledProcessError."""
    directory.mkdir(exist_ok=True)
    archive = subprocess.run(["git", "archive", COMMITS[version]], cwd=HERE.parents[1], capture_output=True, check=True)
    subprocess.run(["tar", "--extract", f"--directory={directory}"], input=archive.stdout, check=True)
    return {"PYTHONPATH": f"{directory}:{directory / 'client'}", "PYTHONSAFEPATH": "1"}


def restore_folder(version, directory):
    """Write the folder of the release's `--backend=folder`. A file has one character for each byte."""
    for name, content in json.loads((HERE / version / "folder.json").read_text())["entries"].items():
        if content is None:
            (directory / name).mkdir(mode=0o700, parents=True)
        else:
            (directory / name).write_bytes(content.encode("latin-1"))
            (directory / name).chmod(0o600)


def etcd_keys(version):
    """Return the keys and values that the release wrote. The file has one character for each byte."""
    found = json.loads((HERE / version / "etcd.json").read_text())
    return {key.encode("latin-1"): value.encode("latin-1") for key, value in found.items()}
