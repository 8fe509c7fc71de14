"""Checks for blocks of the documentation that need another system, or are part of a larger file."""

from __future__ import annotations

import ast
import importlib.util
import re
import shlex
import subprocess
import sys
from pathlib import Path

import tomli
import yaml

import rdzv
from rdzv.node.cli import arguments
from rdzv.operator import command_line
from rendezvousd.common import token_lines
from tests.support.paths import ROOT

PARSERS = {"rdzvrun": arguments.read, "rdzvctl": command_line.parse}


def shell(text):
    """shellcheck accepts it, the files of the checkout exist, and our programs accept their arguments."""
    command = [Path(sys.executable).with_name("shellcheck"), "--shell=bash", "--severity=error", "-"]
    checked = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout
    paths = re.findall(r"(?<![\w/])(?:deploy|examples)/[\w./-]+", re.sub(r"kubectl exec .* -- ", "", text))
    assert [it for it in paths if not (ROOT / it).exists()] == []
    for program, rest in re.findall(r"(?<![\w/])(rdzvrun|rdzvctl) ([^'\n&;]*)", text.replace("\\\n", " ")):
        PARSERS[program](shlex.split(re.sub(r"\$\{?(\w+)\}?", _value, rest), comments=True), {})


def _value(variable):
    return "/shared" if variable[1] == "PWD" else "head" if "ADDR" in variable[1] else "2"


def python(text):
    """It compiles, and what it takes from this package exists."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "rdzv":
            assert node.attr in rdzv.__all__
        if isinstance(node, ast.ImportFrom) and node.module.startswith("rdzv"):
            source = Path(importlib.util.find_spec(node.module).origin).read_text()
            assert all(re.search(rf"\b{it.name}\b", source) for it in node.names)


def token_file(text):
    assert len(token_lines.parse(text)) == len(text.splitlines())


# By the language of the block. `sh`, `python` and `console` blocks are run instead.
CHECKS = {
    "bash": shell,
    "py": python,
    "properties": token_file,
    "yaml": yaml.safe_load,
    "toml": tomli.loads,
}
