"""A contract for import-linter: the rest of the client imports an optional package only inside functions."""

import ast

from importlinter import Contract, ContractCheck, fields, output

from tests.support.paths import ROOT


class OnlyInFunctions(Contract):
    package = fields.StringField()

    def check(self, graph, verbose):
        inside = {self.package, *graph.find_descendants(self.package)}
        found = []
        for imported in sorted(inside):
            for importer in sorted(graph.find_modules_that_directly_import(imported) - inside):
                lines = [it["line_number"] for it in graph.get_import_details(importer=importer, imported=imported)]
                found += (f"{importer}:{line} imports {imported}" for line in lines if not _is_late(importer, line))
        return ContractCheck(kept=not found, metadata={"found": found})

    def render_broken_contract(self, check):
        for line in check.metadata["found"]:
            output.print_error(line)


def _is_late(module, line):
    """Return whether this line is inside a function."""
    stem = ROOT / "client" / module.replace(".", "/")
    path = stem / "__init__.py" if stem.is_dir() else stem.with_suffix(".py")
    nodes = ast.walk(ast.parse(path.read_text()))
    functions = (node for node in nodes if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)))
    return any(function.lineno <= line <= function.end_lineno for function in functions)
