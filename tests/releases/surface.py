"""The public surface of the importable rendezvousd, one fact on each line. It also runs on the source of a release.

Each fact stays true when something is added, so a release's lines must be a subset of today's.
"""

from __future__ import annotations

import argparse
import ast
import json
import re
from importlib import import_module
from pathlib import Path

import griffe
import msgspec

import rdzv
from rendezvousd.v1 import rendezvous_pb2, store_pb2

ROOT = Path(rdzv.__file__).parents[2]
IS_FIRST = not (ROOT / "client/rdzv/ctl.py").exists()  # release 0.1 had other modules, and no tools for operators
NODE = "rdzv.node" if (ROOT / "client/rdzv/node").is_dir() else "rdzv"  # since 0.4
VARIABLE = re.compile(r"\b(?:[A-Z]+(?:_[A-Z]+)+|RANK)\b")


def daemon_module(today, released):
    """Import a module of the daemon. Releases 0.1 and 0.2 had it under another name."""
    return import_module(f"rendezvousd.{today if (ROOT / 'rendezvousd/engine').is_dir() else released}")


def python_api():
    package = griffe.load("rdzv", search_paths=[ROOT / "client"], allow_inspection=False)
    names = [*rdzv.__all__, "run.main", "torchrun.get_handler"]
    for module in () if IS_FIRST else ("torchx", "integrations.lightning", "integrations.transformers"):
        members = {name: it for name, it in package[module].members.items() if not it.is_alias and it.is_public}
        names += [f"{module}.{name}" for name, it in members.items() if it.is_class or it.is_function]
    for name in names:
        yield from _object(f"python rdzv.{name}", package[name])


def _object(path, it):
    yield path
    if it.is_class:
        yield from (f"{path} is {base}" for base in it.bases if str(base).endswith(("Error", "Exception", "Store")))
        for name, member in it.all_members.items():
            if not name.startswith("_") or name.endswith("__"):
                yield from _object(f"{path}.{name}", member)
    elif it.is_function:
        parameters = [each for each in it.parameters if each.name not in ("self", "cls")]
        yield f"{path} requires ({', '.join(each.name for each in parameters if each.required)})"
        for number, each in enumerate(parameters):
            if "variadic" in each.kind.value:
                yield f"{path} takes {each.kind.value}"
                continue
            if "positional" in each.kind.value:
                yield f"{path} takes {each.name} at {number}"
            if "keyword" in each.kind.value:
                yield f"{path} takes {each.name}="


def options():
    cli = "rdzv" if IS_FIRST else f"{NODE}.cli"
    arguments = import_module(f"{cli}.arguments")
    config = daemon_module("config.load", "config")
    yield from _parser("rendezvousd", config._parser() if IS_FIRST else config.parser())
    yield from _parser("rdzvrun", arguments._parser() if IS_FIRST else arguments.parser())
    if not IS_FIRST:
        yield from _parser("rdzvctl", import_module("rdzv.operator.command_line").parser())
    for option in config._BY_NAME.values():
        yield f"variable {option.variable}"
        if option.in_file:
            yield f"toml {option.name}"
    yield from (f"variable {it.environment}" for it in arguments.ARGUMENTS.values() if it.variable)
    for it in arguments.ARGUMENTS.values():
        yield from (f"option rdzvrun --{it.name}={word}" for word in (it.value or "").split("|") if word.islower())
    conf = import_module(f"{cli}.rdzv_conf")
    yield from (
        f"rdzv-conf {key}" for key in (*conf.known_keys(), *(conf.legacy.KEYS if "legacy" in vars(conf) else ()))
    )


def _parser(command, parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from _parser(f"{command} {name}", inner)
            continue
        for name in action.option_strings or [action.dest]:
            yield f"option {command} {name}"
            yield from (f"option {command} {name}={choice}" for choice in action.choices or ())


def variables(*, documented):
    """Yield the variables that the client reads or sets: all, or those that the manual names."""
    source = "".join(path.read_text() for path in (ROOT / "client").rglob("*.py"))
    found = set(re.findall(f'"({VARIABLE.pattern})"', source))
    found |= set(daemon_module("config.options", "options").WORKER_VARIABLES)
    if documented:
        found &= set(VARIABLE.findall("".join(path.read_text() for path in (ROOT / "docs").rglob("*.md"))))
    yield from (f"variable {name}" for name in found)


def protocol():
    getattr(rendezvous_pb2, "NodeState", None)  # old names of types appear at their first use
    for module in (rendezvous_pb2, store_pb2):
        for service in module.DESCRIPTOR.services_by_name.values():
            yield from (f"route /{service.full_name}/{method.name}" for method in service.methods)
        for name, it in vars(module).items():
            if isinstance(it, int):
                yield f"proto {name} = {it}"
            elif hasattr(it, "DESCRIPTOR") and not name.startswith("_"):
                yield f"proto {name}"
                if isinstance(it, type):
                    yield from _fields(name, it)


def _fields(name, message):
    fields = dict(message.DESCRIPTOR.fields_by_name)
    described = argparse.Namespace(**fields)
    fields |= {old: it.fget(described) for old, it in vars(message).items() if isinstance(it, property)}
    for spelling, field in fields.items():
        repeated = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
        yield f"proto {name}.{spelling} = {field.number}, type {field.type}{', repeated' if repeated else ''}"


def http():
    from rendezvousd.http.metrics import Metrics
    from rendezvousd.http.server import Pages

    gate = daemon_module("engine.leader_gate", "leader_gate").LeaderGate()
    tokens = daemon_module("rpc.tokens", "tokens").Tokens("")
    metrics = Metrics(gate, lambda: 0)
    for calls in (metrics.rpc, metrics.etcd):
        calls.observe("method", "OK", 0.0)
    metrics.count_refusal("UNAVAILABLE")
    for family in metrics._registry.collect():
        if family.name.startswith("rendezvousd"):
            yield f"metric {family.name} {family.type}"
            yield from (f"metric {family.name}{{{label}}}" for sample in family.samples for label in sample.labels)
    for route in Pages(gate, metrics, tokens).app().router.routes():
        yield f"route {route.method} {route.resource.canonical}"


def exit_codes():
    released = ("rendezvousd.core.exit_codes", "rdzv.agent.exit_codes")  # up to 0.3
    for name in (*(released if NODE == "rdzv" else ("rendezvousd.common.exit_codes",)), "rendezvousd.cli"):
        yield from (f"exit {key} = {it}" for key, it in vars(import_module(name)).items() if type(it) is int)
    yield from (f"exit rdzvctl {it.name} = {it.value}" for it in import_module("rdzv.operator.failures").ExitCode)


def json_output():
    yield from _schema("json rdzvctl", json.loads((ROOT / "docs/rdzvctl.schema.json").read_text())["$defs"])
    for what, module in (
        ("event-log", daemon_module("app.event_log", "event_log")),
        ("log", import_module("rendezvousd.logging_setup")),
        ("/api/job", import_module("rendezvousd.http.shown")),
    ):
        tree = ast.parse(Path(module.__file__).read_text())
        keys = (key for node in ast.walk(tree) if isinstance(node, ast.Dict) for key in node.keys)
        yield from (f"json {what} {key.value}" for key in keys if isinstance(key, ast.Constant))


def stored():
    from rendezvousd.core import records

    kept_history = daemon_module("leader.kept_history", "kept_history")
    of_records = [records.StoredHead, *records.LISTS.values(), *records.SINGLES.values()]
    formats = [
        ("record", of_records, (records.MAJOR, records.MINOR)),
        ("history", [kept_history.State, kept_history.Events], getattr(kept_history, "VERSION", (1, 0))),
    ]
    if timeline := getattr(kept_history, "timeline_records", None):  # since 0.11
        formats.append(("timeline", [timeline.State, timeline.Points, timeline.RoundRecord], timeline.VERSION))
    for what, types, version in formats:
        yield from (f"version {what} {version[0]}.{minor}" for minor in range(version[1] + 1))
        definitions = msgspec.json.schema_components(types)[1]
        yield from _schema(f"stored {what}", definitions)
        for name, it in definitions.items():
            yield f"stored {what} {name} requires ({', '.join(it.get('required', ()))})"


def _schema(what, definitions):
    for name, it in definitions.items():
        yield from (f"{what} {name}.{key}" for key in (*it.get("properties", ()), *it.get("enum", ())))


def surface(*, documented=False):
    later = () if IS_FIRST else (*http(), *exit_codes(), *json_output(), *stored())
    return {*python_api(), *options(), *variables(documented=documented), *protocol(), *later}


def gone(released, today):
    """Return the facts of a release that are no longer true. A function or an object may require less than it did."""

    def required(line):
        path, _, names = line.partition(" requires ")
        return path, set(re.findall(r"\w+", names))

    now = dict(required(line) for line in today if " requires " in line)
    missing = ((line, *required(line)) for line in released - today)
    return sorted(line for line, path, names in missing if not (path in now and now[path] <= names))


if __name__ == "__main__":
    print(*sorted(surface(documented=True)), sep="\n")
