"""The wheel with the versions of its dependencies that users get today: `.ci/run dependencies`.

All other targets install the versions of constraints.txt. torch and the test tools come from the usual environment,
which is searched last. `.ci/run newest-torch` tests the newest torch.
"""

from __future__ import annotations

import subprocess
import sys
import sysconfig

from tests.support import newcomers
from tests.support.installed import build, environment, run
from tests.support.paths import ROOT

DIRECTORY = ROOT / "build" / "unpinned"
TESTS = {
    "all of them, in a job": (
        "tests/daemon/e2e/test_security.py::test_a_job_with_stores_runs_over_mutual_tls_with_a_token",
    ),
    "grpcio with health checks and reflection, uvloop": (
        "tests/daemon/wire/test_daemon.py",
        "tests/daemon/wire/test_tls_problems.py",
    ),
    "protobuf, msgspec, immutables": ("tests/daemon/unit/rpc/test_convert.py", "tests/releases/test_stored_names.py"),
    "aiohttp, prometheus-client, opentelemetry": ("tests/daemon/wire/test_http.py", "tests/daemon/wire/test_traces.py"),
    "rich, pyyaml, shtab": ("tests/daemon/unit/operator/test_ctl.py", "tests/node/unit/output/test_terminal.py"),
    "nvidia-ml-py": ("tests/node/unit/launcher/test_hardware.py",),
    "regex": ("tests/node/unit/launcher/test_counting.py",),
    "py-spy": ("tests/node/unit/launcher/test_evidence.py",),
}


def main() -> None:
    made = environment(DIRECTORY)
    wheel = build(DIRECTORY / "dist")
    newcomers.check(wheel, DIRECTORY / "newcomers")
    made.pip("install", "--no-compile", f"{wheel}[stacks,http,otel]", "numpy")
    run(made.program("python"), "-m", "pip", "freeze")
    (packages,) = DIRECTORY.glob("venv/lib/*/site-packages")
    (packages / "tools.pth").write_text(sysconfig.get_path("purelib") + "\n")
    tests = [test for group in TESTS.values() for test in group]
    runs = (
        ("-n", "4", "--dist=loadgroup", "-m", "not slow and not system", *tests),
        ("-m", "system and not slow", *TESTS["nvidia-ml-py"]),  # its stand-in needs a compiler
    )
    has_failed = False
    for arguments in runs:
        try:
            made.test(*arguments)
        except subprocess.CalledProcessError:
            has_failed = True
    if has_failed:
        sys.exit("If `make test` passes, compare the versions above with constraints.txt.")


if __name__ == "__main__":
    main()
