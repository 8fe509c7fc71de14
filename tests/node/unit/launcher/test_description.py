"""What a launcher reports of its script, its packages and its variables."""

from __future__ import annotations

import sys

from rdzv.node.cli.options import parse
from rdzv.node.launcher import description
from rdzv.node.launcher.description import Describer, packages, variables


def test_variables_of_one_host_are_left_out_and_no_secret_is_shown():
    environ = {"NCCL_ALGO": "Ring", "NCCL_IB_DISABLE": "1", "NCCL_SOCKET_IFNAME": "ib0", "NCCL_DEBUG": "INFO", "A": "1"}
    secrets = {"NCCL_PLUGIN_TOKEN": "123456", "GLOO_ANYTHING": "hunter2", "NCCL_\udcff": "\udcff"}
    found = variables(environ | secrets)
    assert {name: it for name, it in found.items() if not it.startswith("hidden@")} == {
        "NCCL_ALGO": "Ring",
        "NCCL_IB_DISABLE": "1",
    }
    assert len(found) == 5
    assert variables({"GLOO_ANYTHING": "hunter3"})["GLOO_ANYTHING"] != found["GLOO_ANYTHING"]


def test_the_first_folder_with_a_package_gives_its_version(tmp_path):
    for name in ("a/torch-2.9.0+cu128", "a/nvidia_nccl_cu12-2.27.5", "b/torch-2.4.0", "b/DeepSpeed-0.18", "b/rich-1"):
        (tmp_path / f"{name}.dist-info").mkdir(parents=True)
    found = packages(str(tmp_path / it) for it in ("missing", "a", "b"))
    assert found == {"torch": "2.9.0+cu128", "nccl": "2.27.5", "deepspeed": "0.18"}


def test_the_driver_and_the_visible_gpus_are_read_from_their_files(tmp_path, monkeypatch):
    for name in ("nvidia0", "nvidia1", "nvidia2", "nvidiactl"):
        (tmp_path / name).touch()
    (version := tmp_path / "version").write_text(
        "NVRM version: NVIDIA UNIX x86_64 Kernel Module  550.54.15  Tue Mar  5"
    )
    monkeypatch.setattr(description, "DRIVERS", (str(tmp_path / "missing"), str(version)))
    monkeypatch.setattr(description, "DEV", str(tmp_path))
    for environ, count in (({}, "3"), ({"CUDA_VISIBLE_DEVICES": "0,2"}, "2"), ({"CUDA_VISIBLE_DEVICES": ""}, "0")):
        found = Describer(parse([__file__], {}), environ).describe()
        assert (found["driver"], found["gpus"]) == ("550.54.15", count)


def test_an_edited_script_or_module_is_read_again_also_with_another_python(tmp_path, monkeypatch):
    (tmp_path / "app").mkdir()
    (script := tmp_path / "app/train.py").write_text("SCALE = 1")
    (python := tmp_path / "python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"')
    python.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    both = [
        Describer(parse([str(script)], {}), {}),
        Describer(parse(["-m", "app.train"], {}), {"PYTHON_EXEC": str(python)}),
    ]
    before = [it.describe() for it in both]
    script.write_text("SCALE = 255")
    for old, new in zip(before, (it.describe() for it in both), strict=True):
        assert {name for name in old if old[name] != new[name]} == {"script"}
        assert (new["python"], "torch" in new) == (sys.version.split()[0], True)
