"""Look for known vulnerabilities in the packages of constraints.txt: `.ci/run audit`.

pip-audit reports success if its service knows none of the packages. This program then says "not audited".
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

SERVICES = ("pypi", "osv")
OPTIONS = ("--requirement=constraints.txt", "--no-deps", "--disable-pip", "--format=json", "--progress-spinner=off")
LIMIT_S = 300.0


def summary(report: dict[str, Any]) -> tuple[str, bool]:
    """Return what pip-audit has found, and whether all is well: each package was audited and has no known
    vulnerability."""
    packages = report["dependencies"]
    skipped = [package["name"] for package in packages if "skip_reason" in package]
    lines = [
        f"{package['name']} {package['version']}: {found['id']}, fixed in {', '.join(found['fix_versions']) or 'none'}"
        for package in packages
        for found in package.get("vulns", ())
    ]
    if skipped:
        which = "all packages" if len(skipped) == len(packages) else ", ".join(skipped)
        lines.append(f"not audited: {which}: the service does not know them")
    audited = len(packages) - len(skipped)
    if audited and not lines:
        return f"no known vulnerability; audited packages: {audited}", True
    return "\n".join(lines or ["not audited: there are no packages"]), False


def main() -> int:
    texts = []
    for service in SERVICES:
        command = [sys.executable, "-m", "pip_audit", f"--vulnerability-service={service}", *OPTIONS]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
            text, clean = summary(json.loads(done.stdout))
        except subprocess.TimeoutExpired:
            text, clean = f"not audited: {service} does not answer within {LIMIT_S:.0f} s", False
        except ValueError:  # there is no report
            error = next(iter(reversed(done.stderr.splitlines())), "no output")
            text, clean = f"not audited: {service}: {error[:300]}", False
        if not text.startswith("not audited"):
            print(text)
            return int(not clean)
        texts.append(text)
    print("\n".join(texts))
    return 1


if __name__ == "__main__":
    sys.exit(main())
