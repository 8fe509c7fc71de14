"""A contract for import-linter: code that runs in a worker uses private names and frames only through rdzv.compat.

An integration may also use the names that its private.py lists. A name is ours if the same file defines it.
"""

import ast
import re

from importlinter import Contract, ContractCheck, fields, output

from tests.support.paths import ROOT

CLIENT = ROOT / "client"
OF_CPYTHON = re.compile(
    r"f_(back|builtins|code|globals|lasti|lineno|locals|trace)|co_\w+|(gi|cr|ag|tb)_(frame|code|running|yieldfrom)"
    r"|__(code|basicsize|dictoffset)__|getrefcount|(walk|extract|format|print)_stack|walk_tb"
)
OF_INSPECT = re.compile(r"stack|trace|currentframe|get(\w*frame\w*|\w+locals|argvalues)")
PRIVATE = re.compile(r"_(?!rdzv)[a-zA-Z]\w*")
DOCUMENTED = {"_exit", "_thread", "_make", "_replace", "_asdict", "_fields"}  # by Python, despite their form


class PrivateNames(Contract):
    ignore_modules = fields.ListField(subfield=fields.StringField())
    ignore_names = fields.ListField(subfield=fields.StringField())

    def check(self, graph, verbose):
        found = []
        for path in sorted((CLIENT / "rdzv").rglob("*.py")):
            module = ".".join(path.relative_to(CLIENT).with_suffix("").parts)
            if not any(f"{module}.".startswith(f"{it}.") for it in self.ignore_modules):
                listed = path.with_name("private.py")
                if not listed.exists():  # an adapter shares the list with the callback of its framework
                    listed = CLIENT / "rdzv/integrations" / path.parent.name / "private.py"
                names = {*self.ignore_names, *re.findall(r"\w+", listed.read_text() if listed.exists() else "")}
                found += (f"{path}:{line}: {text}" for line, text in violations(path.read_text(), names))
        return ContractCheck(kept=not found, metadata={"found": found})

    def render_broken_contract(self, check):
        for line in check.metadata["found"]:
            output.print_error(line)


def violations(source, allowed=()):
    """Yield the line and the text of each one."""
    nodes = list(ast.walk(ast.parse(source)))
    own = {it.name for it in nodes if isinstance(it, ast.FunctionDef | ast.ClassDef)}
    own |= {it.attr for it in nodes if isinstance(it, ast.Attribute) and _is_of_self(it)}
    known = {*own, *DOCUMENTED, *allowed}
    imported = {(it.asname or it.name).partition(".")[0] for node in nodes if _is_foreign(node) for it in node.names}
    parts = {part for it in nodes if isinstance(it, ast.JoinedStr) for part in it.values}  # these are no whole names
    for node in (it for it in nodes if it not in parts):
        for name in _names_in(node):
            if name not in known and (PRIVATE.fullmatch(name) or OF_CPYTHON.fullmatch(name)):
                yield node.lineno, f"{name} belongs in rdzv.compat, or in the private.py of its framework"
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "inspect" and OF_INSPECT.fullmatch(node.attr):
            yield node.lineno, f"use rdzv.compat.frames for inspect.{node.attr}"
        if (patched := _patched_by(node, imported)) and patched not in known:
            yield node.lineno, f"use rdzv.compat.patching for {patched}"


def _patched_by(node, imported):
    """Return what a node assigns in an imported library, or the class that it swaps."""
    is_store = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    is_call = isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "delattr")
    text = ast.unparse(node.args[0] if is_call else node) if is_store or is_call else ""
    return text if text.partition(".")[0] in imported or text.endswith(".__class__") else ""


def _names_in(node):
    if isinstance(node, ast.Attribute):
        return [] if _is_of_self(node) else [node.attr]
    if isinstance(node, ast.Constant) and isinstance(node.value, str):  # for getattr() and sys.modules
        return node.value.split(".") if re.fullmatch(r"\w+|torch\.[\w.]+", node.value) else []
    if _is_foreign(node):
        return ".".join([getattr(node, "module", ""), *(it.name for it in node.names)]).split(".")
    return []


def _is_of_self(attribute):
    return ast.unparse(attribute.value) in ("self", "cls", "super()")


def _is_foreign(node):
    if isinstance(node, ast.ImportFrom):
        return node.module.partition(".")[0] not in ("rdzv", "rendezvousd")
    return isinstance(node, ast.Import)
