"""What each release offered and stored. `python -m tests.releases.record VERSION` writes its folder, once."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
COMMITS = {"0.1": "5330021", "0.2": "1c8a458"}


def check_out(version, directory):
    """Extract a release, and return the environment in which its programs run. Raises CalledProcessError."""
    directory.mkdir(exist_ok=True)
    archive = subprocess.run(["git", "archive", COMMITS[version]], cwd=HERE.parents[1], capture_output=True, check=True)
    subprocess.run(["tar", "--extract", f"--directory={directory}"], input=archive.stdout, check=True)
    return {"PYTHONPATH": f"{directory}:{directory / 'client'}", "PYTHONSAFEPATH": "1"}


def etcd_keys(version):
    """Return the keys and values that the release wrote. The file has one character for each byte."""
    found = json.loads((HERE / version / "etcd.json").read_text())
    return {key.encode("latin-1"): value.encode("latin-1") for key, value in found.items()}
