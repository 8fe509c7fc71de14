"""Each message of the reference is one that the source has."""

import ast
import re

from tests.support.paths import ROOT


def test_each_quoted_message_is_in_the_source():
    paths = [*(ROOT / "client/rdzv").rglob("*.py"), *(ROOT / "rendezvousd/common").glob("*.py")]
    nodes = (it for path in paths for it in ast.walk(ast.parse(path.read_text())))
    texts = "\n".join(it.value for it in nodes if isinstance(it, ast.Constant) and isinstance(it.value, str))
    cells = re.findall(r"^\| (`.*?`) \|", (ROOT / "docs/rescue/messages.md").read_text(), re.MULTILINE)
    parts = [part.strip() for cell in cells for it in re.findall("`(.*?)`", cell) for part in it.split("…")]
    assert len(parts) > 50
    assert [it for it in parts if it not in texts] == []
