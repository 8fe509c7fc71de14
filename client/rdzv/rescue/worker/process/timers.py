"""Find the readings of a monotonic clock on which a script's decisions depend.

That clock counts from the boot of a host, so a carried reading means nothing on another one. Most timers are only
printed, and need no line. Values are followed by their last names, through assignments, arguments and `return`.
"""

from __future__ import annotations

import ast
import functools
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence

from rdzv.rescue.worker.process import sources
from rdzv.state import policy

CLOCKS = frozenset({"monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "default_timer"})
_CONVERSIONS = frozenset({"int", "float", "bool", "abs", "round", "min", "max", "cos", "tensor", "timedelta"})
_REPORTS = re.compile(
    r"print|log|report|debug|info|warn|write$|flush|add_scalar|set_postfix|set_description|append|update$|reset|clear"
    r"|zero_$|synchronize|sleep"
)


def deciding(module: str, running: tuple[str, ...]) -> frozenset[str]:
    """Return the names of such readings for the objects of a module. `running` has the files of the training loop."""
    found = _deciding_in(running, ())
    if not policy.is_library(module) and (path := getattr(sys.modules.get(module), "__file__", None)):
        found |= _deciding_in((path,), running)
    return found


@functools.cache
def _deciding_in(own_files: tuple[str, ...], other_files: tuple[str, ...]) -> frozenset[str]:
    """Return the names of the readings that `own_files` take, that outlast an iteration, and that decide something.

    The decisions may be in `other_files`.
    """
    flow = _Flow()
    for path in own_files:
        flow.read_module(sources.parse(path, CLOCKS))
    readings = (flow.readings & flow.lasting) - CLOCKS
    if readings:
        for path in other_files:
            flow.read_module(sources.parse(path, [""]))
    return frozenset(name.rpartition(".")[2] for name in readings & flow.deciding())


class _Flow:
    """Which names are computed from which others."""

    def __init__(self) -> None:
        self.readings = set(CLOCKS)  # instants, and not their differences
        self.lasting: set[str] = set()  # read without an assignment earlier in the same iteration or call
        self._inputs: defaultdict[str, set[str]] = defaultdict(set)
        self._arguments: dict[str, list[str]] = {}  # of each function, without `self`
        self._calls: list[ast.Call] = []
        self._tested = {"lr"}  # a schedule by the clock needs no `if`

    def deciding(self) -> set[str]:
        """Return all names that reach a test on which more than a report depends."""
        for call in self._calls:
            for name, value in zip(self._arguments.get(sources.last_name(call.func), ()), call.args, strict=False):
                self._inputs[name] |= _names_in(value)
        found = set(self._tested)
        while new := {source for name in found for source in self._inputs[name]} - found:
            found |= new
        return found

    def read_module(self, tree: ast.Module) -> None:
        functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
        for function in reversed(functions):  # the inner ones first
            _qualify_locals(function)
            arguments = [argument.arg for argument in function.args.args if argument.arg != "self"]
            self._arguments[function.name] = [f"{function.lineno}.{name}" for name in arguments]
        self._calls += (node for node in ast.walk(tree) if isinstance(node, ast.Call))
        self.read(tree.body)

    def read(self, body: Iterable[ast.AST], function: str = "", assigned: Iterable[str] = ()) -> None:
        """Add a block of a function. `assigned` has the names that this iteration or call has set before it."""
        fresh = set(assigned)
        for node in body:
            match node:
                case ast.FunctionDef():
                    self.read(node.body, node.name)
                case ast.For() | ast.While():
                    self._tested |= self._use(node.test, set()) if isinstance(node, ast.While) else set()
                    self.read(node.body, function)
                case ast.If():
                    self._read_if(node, function, fresh)
                case ast.Return(value=ast.expr() as value):
                    self._inputs[function] |= self._use(value, fresh)
                case ast.Expr():
                    self._use(node.value, fresh)
                case ast.stmt() | ast.ExceptHandler():
                    self._read_assignments(node, fresh)
                    self.read(ast.iter_child_nodes(node), function, fresh)
                case _:
                    pass

    def _read_if(self, node: ast.If, function: str, fresh: set[str]) -> None:
        self._read_assignments(node.test, fresh)
        tested = self._use(node.test, fresh)
        has_threshold = any(isinstance(part, ast.Lt | ast.LtE | ast.Gt | ast.GtE) for part in ast.walk(node.test))
        for part in ast.walk(node):
            if _acts(part):
                self._tested |= tested
            for name, value in _assignments(part):
                self._inputs[name] |= tested
                if has_threshold and (name in self.readings or self._is_reading(value)):  # an interval begins again
                    self._tested |= tested
        self.read(node.body, function, fresh)
        self.read(node.orelse, function, fresh)

    def _read_assignments(self, node: ast.AST, fresh: set[str]) -> None:
        parts: Sequence[ast.AST] = list(ast.walk(node)) if isinstance(node, ast.expr) else [node]
        pairs = [pair for part in parts for pair in _assignments(part)]
        for name, value in pairs:
            self._inputs[name] |= self._use(value, fresh)
            if self._is_reading(value):
                self.readings.add(name)
        fresh.update(name for name, _ in pairs)

    def _use(self, value: ast.expr, fresh: set[str]) -> set[str]:
        self.lasting |= set(map(sources.last_name, ast.walk(value))) - fresh
        return _names_in(value)

    def _is_reading(self, value: ast.expr) -> bool:
        match value:
            case ast.BinOp(op=ast.Add()):
                return self._is_reading(value.left) or self._is_reading(value.right)
            case ast.Call(func=ast.Name(id="int" | "float"), args=[inner]) | ast.Call(func=inner):
                return self._is_reading(inner)
            case _:
                return sources.last_name(value) in self.readings


def _qualify_locals(function: ast.FunctionDef) -> None:
    """Give a function's variables a prefix. `end` may be a time in one function, and an index in another."""
    nodes = list(ast.walk(function))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    own = {node.id for node in names if isinstance(node.ctx, ast.Store)}
    own -= {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    own -= {name for node in function.body if isinstance(node, ast.Nonlocal) for name in node.names}
    own |= {argument.arg for argument in (*function.args.args, *function.args.kwonlyargs)}
    for node in names:
        if node.id in own:
            node.id = f"{function.lineno}.{node.id}"


def _assignments(node: ast.AST) -> list[tuple[str, ast.expr]]:
    """Return the names that a statement assigns, with their values. An import under another name counts too."""
    pairs: list[tuple[ast.expr, ast.expr]] = []
    match node:
        case ast.ImportFrom():
            return [(alias.asname, ast.Name(alias.name, ast.Load())) for alias in node.names if alias.asname]
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            pairs = list(zip(targets, values, strict=False))
        case ast.Assign():
            pairs = [(target, node.value) for target in node.targets]
            if isinstance(node.value, ast.Call) and sources.last_name(node.value.func) == "State":
                return [(keyword.arg, keyword.value) for keyword in node.value.keywords if keyword.arg]
        case ast.AugAssign() | ast.AnnAssign() | ast.NamedExpr() if node.value is not None:
            pairs = [(node.target, node.value)]
        case _:
            pass
    return [(name, value) for target, value in pairs if (name := sources.last_name(target))]


def _names_in(value: ast.AST) -> set[str]:
    """Return the names that a number is computed from. A record or a text that has a time does not pass it on."""
    match value:
        case ast.Tuple() | ast.Dict() | ast.JoinedStr() | ast.Compare(ops=[ast.Is() | ast.IsNot()]):
            return set()
        case ast.Call(func=ast.Attribute(value=tensor, attr="item" | "to" | "cuda" | "any")):
            return _names_in(tensor)
        case ast.Call() if sources.last_name(value.func) not in _CONVERSIONS:
            return _names_in(value.func)
        case _:
            pass
    if name := sources.last_name(value):
        return {name}
    return {name for child in ast.iter_child_nodes(value) for name in _names_in(child)}


def _acts(node: ast.AST) -> bool:
    """Return whether a statement does more than compute and report."""
    match node:
        case ast.Break() | ast.Continue() | ast.Raise() | ast.Return(value=None | ast.Constant(value=True | False)):
            return True
        case ast.Expr(value=ast.Call(func=function)):
            return not _REPORTS.search(sources.last_name(function))
        case ast.Assign(targets=[ast.Attribute(attr=name)]):  # a trainer reads `should_save` and its like
            return name.startswith("should_")
        case _:
            return False
