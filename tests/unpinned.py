"""The wheel with the versions of its dependencies that users get today: `make test-dependencies`.

All other targets install the versions of constraints.txt. torch and the test tools come from the usual environment,
which is searched last. `make test-newest-torch` tests the newest torch.
"""

from __future__ import annotations

import subprocess
import sys
import sysconfig

from tests.installed import build, environment, run
from tests.paths import ROOT

DIRECTORY = ROOT / "build" / "unpinned"
TESTS = {
    "all of them, in a job": (
        "tests/e2e/daemon/test_security.py::test_a_job_with_stores_runs_over_mutual_tls_with_a_token",
    ),
    "grpcio with health checks and reflection, uvloop": (
        "tests/wire/test_daemon.py",
        "tests/wire/test_tls_problems.py",
    ),
    "protobuf, msgspec, immutables": ("tests/unit/daemon/rpc/test_convert.py", "tests/unit/daemon/test_legacy.py"),
    "aiohttp, prometheus-client, opentelemetry": ("tests/wire/test_http.py", "tests/wire/test_traces.py"),
    "rich, pyyaml, shtab": ("tests/unit/operator/test_ctl.py", "tests/unit/node/output/test_terminal.py"),
    "nvidia-ml-py": ("tests/unit/node/launcher/test_hardware.py",),
    "py-spy": ("tests/unit/node/launcher/test_evidence.py",),
}


def main() -> None:
    made = environment(DIRECTORY)
    wheel = build(DIRECTORY / "dist")
    made.pip("install", "--no-compile", f"{wheel}[stacks,http,otel]", "numpy")
    run(made.program("python"), "-m", "pip", "freeze")
    (packages,) = DIRECTORY.glob("venv/lib/*/site-packages")
    (packages / "tools.pth").write_text(sysconfig.get_path("purelib") + "\n")
    tests = [test for group in TESTS.values() for test in group]
    try:
        made.test("-n", "4", "--dist=loadgroup", "-m", "not slow and not system", *tests)
        made.test("-m", "system and not slow", *TESTS["nvidia-ml-py"])  # its stand-in needs a compiler
    except subprocess.CalledProcessError:
        sys.exit("If `make test` passes, compare the versions above with constraints.txt.")


if __name__ == "__main__":
    main()
