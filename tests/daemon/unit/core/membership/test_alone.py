"""Membership knows the other folders only by plain values. An import contract covers its imports."""

import ast
from pathlib import Path

from rendezvousd.core import membership


def test_membership_never_reads_the_work_of_a_node():
    files = sorted(Path(membership.__file__).parent.glob("*.py"))
    reads = [
        f"{file.name}:{node.lineno}"
        for file in files
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Attribute) and node.attr == "work"
    ]
    assert (len(files) > 20, reads) == (True, [])
