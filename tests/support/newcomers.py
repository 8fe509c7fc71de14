"""The wheel in the ways of docs/get-started/install.md. Part of `.ci/run dependencies`."""

import os
import subprocess
import sys
import venv

from tests.support.e2e import users_python
from tests.support.installed import run

OLD = ("protobuf==4.24.4", "grpcio==1.62.3")  # the lower limits
SERVES = """
import subprocess, sys, grpc
daemon = subprocess.Popen([sys.executable, "-m", "rendezvousd", "--listen=127.0.0.1:0", "--backend=memory"],
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
try:
    line = next(line for line in daemon.stdout if "serves on" in line)
    channel = grpc.insecure_channel(line.partition("serves on ")[2].split()[0])
    assert channel.unary_unary("/grpc.health.v1.Health/Check")(b"\\n\\x08liveness", timeout=60) == b"\\x08\\x01"
    reflect = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
    assert b"HealthCheckRequest" in next(reflect(iter([b"\\x22\\x15grpc.health.v1.Health"]), timeout=60))
finally:
    daemon.terminate()
"""
TRAIN = """
import importlib.util, os, time, torch
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)
for step in range(12):
    optimizer.step()
assert importlib.util.find_spec("grpc") is None
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(200)
"""


def check(wheel, directory):
    """Exit if an installation replaces a package, or does not work."""
    venv.create(directory / "uv", symlinks=True)
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python")
    run(*pip, str(directory / "uv/bin/python"), "install", "--quiet", "uv")
    uv = str(directory / "uv/bin/uv")
    for name in ("pip", "uv"):
        venv.create(directory / f"old-{name}", symlinks=True)
        python = str(directory / f"old-{name}/bin/python")
        with_pip = (*pip, python, "install", "--quiet", "--no-compile")
        install = with_pip if name == "pip" else (uv, "pip", "install", "--quiet", "--python", python)
        run(*install, *OLD)
        before = _packages(uv, python)
        run(*install, f"{wheel}[stacks,http]")
        if replaced := before - _packages(uv, python):
            sys.exit(f"{name} has replaced {sorted(replaced)}")
        run(python, "-c", SERVES, cwd=directory)
    _check_tool(uv, wheel, directory)


def _packages(uv, python):
    return set(subprocess.check_output([uv, "pip", "freeze", "--quiet", "--python", python], text=True).splitlines())


def _check_tool(uv, wheel, directory):
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    env |= {"UV_TOOL_DIR": str(directory / "tools"), "UV_TOOL_BIN_DIR": str(directory / "bin")}
    command = [uv, "tool", "install", "--quiet", "--python", sys.executable, f"{wheel}[stacks,http]"]
    subprocess.run(command, env=env, check=True)
    python = users_python.create(directory / "user")
    (directory / "train.py").write_text(TRAIN)
    env |= {"VIRTUAL_ENV": str(directory / "user"), "PATH": "/usr/bin:/bin"}
    command = [directory / "bin/rdzvrun", "--max-restarts=1", "--hang-timeout=5", "train.py"]
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, check=False)
    print(done.stderr)
    is_named = done.stderr.startswith(f"[rdzvrun] the workers run in {python}\n")
    if done.returncode or not is_named or "train.py:8" not in done.stderr or "round 2" not in done.stderr:
        sys.exit("the isolated tool has not restarted a hung worker of the active Python")
