"""Count accelerators without importing torch or loading a driver in this process."""

from __future__ import annotations

import glob
import os
from collections.abc import Mapping

from rdzv.node.processes.interpreter import workers_python

# If none of these files exist, there is no driver, and torch need not be asked. NVIDIA (also Jetson and WSL) and AMD
# ...
_GPU_NODES = ("/dev/nvidia*", "/dev/nvhost*", "/dev/nvgpu*", "/dev/dxg", "/dev/kfd")
# ... and, for "auto" and "xpu", Intel, Habana and Ascend.
_OTHER_NODES = ("/dev/dri/renderD*", "/dev/accel*", "/dev/davinci*")

# Importing torch takes 2 s from a local disk, and up to a minute from a cold network file system.
_TIMEOUT_S = 180

_NVML = "libnvidia-ml.so.1"

# torch counts GPUs with NVML, which also works if CUDA does not. Workers would then train on their CPUs.
_CHECK_CUDA = """
import torch
if torch.cuda.device_count():
    try:
        torch.cuda.init()
    except RuntimeError as error:
        print("\\nanswer", "broken", str(error).partition("\\n")[0])
        raise SystemExit
"""
_COUNT = {
    "gpu": "torch.cuda.device_count()",
    "xpu": "torch.xpu.device_count() if hasattr(torch, 'xpu') and torch.xpu.is_available() else 0",
    "auto": (
        "(torch.accelerator.device_count() if torch.accelerator.is_available() else 0)"
        " if hasattr(torch, 'accelerator') else torch.cuda.device_count()"
    ),
}


class DeviceError(Exception):
    """The devices cannot be counted. The text is one line with the reason."""


class BrokenHost(Exception):
    """This host has GPUs that cannot be used. The text is one line with the reason."""


def has_nvidia_driver(environ: Mapping[str, str]) -> bool:
    """Return whether NVIDIA's driver may be usable. Its device files may not exist before its first use, so a library
    that the environment points to counts too."""
    folders = filter(None, environ.get("LD_LIBRARY_PATH", "").split(":"))
    if _has_node(("/dev/nvidiactl", "/dev/dxg")):
        return True
    return any(os.path.exists(os.path.join(folder, _NVML)) for folder in folders)


def has_amd_driver() -> bool:
    return _has_node(("/dev/kfd",))


def count_devices(kind: str, environ: Mapping[str, str]) -> int:
    """Return the number of devices of `kind`: "gpu", "xpu", "auto" (any accelerator), or torch's name of a plug-in
    backend.

    `environ` is the workers' environment, because CUDA_VISIBLE_DEVICES and similar variables count. Raises DeviceError
    if torch cannot answer, and BrokenHost.
    """
    nodes = _GPU_NODES if kind == "gpu" else (*_GPU_NODES, *_OTHER_NODES)
    if kind in _COUNT and not _has_node(nodes) and not has_nvidia_driver(environ):
        return 0
    first = _CHECK_CUDA if kind in ("gpu", "auto") else "import torch\n"
    answer = ask_torch(f"{first}print('\\nanswer', {_COUNT.get(kind) or _plugin_count(kind)})", environ)
    if answer.startswith("broken "):
        raise BrokenHost(f"this host has GPUs, but CUDA cannot be initialised: {answer.removeprefix('broken ')}")
    if not answer.isdecimal():
        raise DeviceError(f"expected a number from torch, not {answer}")
    return int(answer)


def has_plugin_backends() -> bool:
    """Return whether an installed torch extension may add its own device type."""
    from importlib.metadata import entry_points  # slow to import, and rarely needed

    return bool(entry_points(group="torch.backends"))


def _plugin_count(name: str) -> str:
    return (
        f"getattr(torch, {name!r}).device_count()"
        f" if torch._C._get_privateuse1_backend_name() == {name!r} and getattr(torch, {name!r}).is_available() else 0"
    )


def _has_node(patterns: tuple[str, ...]) -> bool:
    return any(glob.glob(pattern) for pattern in patterns)


def ask_torch(code: str, environ: Mapping[str, str], *arguments: str) -> str:
    """Run code in the workers' Python. Return what it prints after "answer", on a line of its own, because some
    extensions print when they are imported. Raises DeviceError."""
    import subprocess  # only needed if there are devices

    python = workers_python(environ)
    try:
        done = subprocess.run(
            [python, "-c", code, *arguments],
            env=dict(environ),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        raise DeviceError(f"{python} cannot be started: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise DeviceError(f"torch did not answer within {_TIMEOUT_S} s") from None
    answers = [line.removeprefix("answer ") for line in done.stdout.splitlines() if line.startswith("answer ")]
    if done.returncode != 0 or not answers:
        errors = [line.strip() for line in done.stderr.splitlines() if line.strip()]
        raise DeviceError(errors[-1] if errors else "torch has failed without a message")
    return answers[-1].strip()


def visibility_variable(environ: Mapping[str, str]) -> str:
    """Return the name of the variable that selects the GPUs. ROCm prefers its own, and counts both within
    ROCR_VISIBLE_DEVICES."""
    return "HIP_VISIBLE_DEVICES" if environ.get("HIP_VISIBLE_DEVICES") else "CUDA_VISIBLE_DEVICES"
