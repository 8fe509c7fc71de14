"""The hint about a missing extra fits the installer."""

import json
import sys

import pytest

from rendezvousd.common import extras


@pytest.mark.parametrize(
    ("mark", "installer", "wanted"),
    [
        ("uv-receipt.toml", "uv", "uv tool install --force '/my source[stacks,http]'"),
        ("pipx_metadata.json", "pip", "pipx install --force '/my source[stacks,http]'"),
        ("pyvenv.cfg", "uv", "uv pip install --python /env/python 'rendezvousd[http]'"),
        ("pyvenv.cfg", "pip", "/env/python -m pip install 'rendezvousd[http]'"),
    ],
)
def test_the_command_is_that_of_the_installer_and_keeps_the_other_extras(
    tmp_path, monkeypatch, mark, installer, wanted
):
    files = {
        ("rendezvousd", "INSTALLER"): installer,
        ("rendezvousd", "direct_url.json"): json.dumps({"url": "file:///my%20source"}),
        ("py-spy", "METADATA"): "Name: py-spy",
    }
    (tmp_path / mark).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(sys, "executable", "/env/python")
    monkeypatch.setattr(extras, "_read", lambda *key: files.get(key, ""))
    assert extras.install_command("http") == wanted
