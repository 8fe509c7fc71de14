"""What `.ci/run audit` prints."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.audit import summary

PACKAGE = {"name": "torch", "version": "2.13.0", "vulns": []}
SKIPPED = {"name": "grpcio", "skip_reason": "not found"}
VULNERABLE = {"name": "aiohttp", "version": "1", "vulns": [{"id": "CVE-1", "fix_versions": ["2"]}]}


@pytest.mark.parametrize(
    ("packages", "text", "clean"),
    [
        ([PACKAGE], "no known vulnerability; audited packages: 1", True),
        ([SKIPPED], "not audited: all packages: the service does not know them", False),
        ([PACKAGE, SKIPPED], "not audited: grpcio: the service does not know them", False),
        ([PACKAGE, VULNERABLE], "aiohttp 1: CVE-1, fixed in 2", False),
        ([], "not audited: there are no packages", False),
    ],
)
def test_packages_that_were_not_audited_are_never_called_clean(
    packages: list[dict[str, Any]], text: str, clean: bool
) -> None:
    assert summary({"dependencies": packages}) == (text, clean)
