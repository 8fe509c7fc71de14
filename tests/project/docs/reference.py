"""Write the pages that are made from the code: `make docs`."""

from __future__ import annotations

import re

import griffe

import rdzv
from rendezvousd.common.alert_kinds import KINDS
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http.metrics import Metrics
from tests.project.docs import cli_page
from tests.support.paths import ROOT

MADE = "<!-- Written by `make docs` from the code. -->"
# Objects that scripts receive or import, and that `rdzv` itself does not name.
MORE = {
    "SampledStep": "rdzv.api.samples.sampler.SampledStep",
    "rdzv.integrations.lightning.RendezvousCallback": "rdzv.integrations.lightning.RendezvousCallback",
    "rdzv.integrations.transformers.RendezvousCallback": "rdzv.integrations.transformers.RendezvousCallback",
    "rdzv.torchrun.register": "rdzv.torchrun.register",
}
# The guides have these examples too, so the page links to them. `help()` still shows those of the docstrings.
EXAMPLES = {
    "epochs": "../rescue/own-loop.md",
    "publish": "../frameworks/checkpoints.md#write-a-complete-checkpoint",
    "rescue_point": "../rescue/own-loop.md#a-loop-that-resumes-by-itself",
    "rounds": "../concepts/in-process-recovery.md#the-loop",
    "State": "../concepts/in-process-recovery.md#the-loop",
    "load": "../concepts/in-process-recovery.md#sharded-models",
    "StepSampler": "../concepts/elastic-jobs.md#the-same-training-at-each-size",
}
SIGNATURE_WIDTH = 100


def api() -> str:
    """Return docs/reference/python-api.md. griffe reads the source, so torch is not imported."""
    package = griffe.load("rdzv", search_paths=[ROOT / "client"], allow_inspection=False)
    paths = {f"rdzv.{name}": ".".join(rdzv._HOMES[name]) for name in sorted(rdzv.__all__, key=str.lower)} | MORE
    found = {name: package[path.removeprefix("rdzv.")] for name, path in paths.items()}
    parts = [
        f"# Python API\n\n{MADE}\n\n",
        "`import rdzv` needs no torch. "
        "[progress-drains-and-store.md](../frameworks/progress-drains-and-store.md) shows the usual calls.\n",
    ]
    for title, belongs in (
        ("Functions", lambda it: it.is_function),
        ("Classes", lambda it: it.is_class and not _is_exception(it)),
        ("Exceptions", lambda it: it.is_class and _is_exception(it)),
    ):
        parts += [f"\n## {title}\n", *(_entry(name, it) for name, it in found.items() if belongs(it))]
    return "".join(parts)


def _is_exception(it) -> bool:
    return any(str(base).endswith(("Error", "Exception")) for base in it.bases)


def _entry(name: str, it) -> str:
    text = f"\n### {name}\n"
    if it.is_function:
        return f"{text}{_code(_signature(name, it))}{_prose(it)}"
    if _is_exception(it):
        return f"{text}\nDerives from {' and '.join(f'`{base}`' for base in it.bases)}.\n{_prose(it)}"
    members = [member for member in it.members.values() if not member.is_alias and not member.name.startswith("_")]
    init = it.members.get("__init__")
    is_made = init is not None and name.startswith("rdzv.") and it.name not in ("World", "Round")
    text += (_code(_signature(name, init)) if is_made else "") + _prose(it) + (_prose(init) if is_made else "")
    if fields := [member for member in members if "dataclass" in it.labels and member.is_attribute]:
        text += f"\nAttributes: {', '.join(f'`{field.name}: {field.annotation}`' for field in fields)}.\n"
    if it.name == "Store":  # all methods but one are those of torch's stores
        names = [member.name for member in members if member.is_function and member.name != "enter_round"]
        text += f"\nMethods, as in torch: {', '.join(_anchored(it, name) for name in names)}.\n"
        members = [it.members["enter_round"]]
    for member in members:
        if "property" in member.labels:
            meaning = " ".join(_prose(member).split())
            text += f"\n{_anchored(it, member.name)}: `{member.annotation}`. {meaning}".rstrip() + "\n"
        elif member.is_function and it.name != "RendezvousCallback":
            text += f"\n#### {it.name}.{member.name}\n{_code(_signature(member.name, member))}{_prose(member)}"
    return text


def _anchored(owner, name: str) -> str:
    return f'<a id="{owner.name.lower()}{name}"></a>`{name}`'


def _signature(name: str, function) -> str:
    words, kinds = [], griffe.ParameterKind
    parameters = [it for it in function.parameters if it.name != "self"]
    for at, it in enumerate(parameters):
        before = parameters[at - 1].kind if at else None
        words += ["/"] * (before is kinds.positional_only and it.kind is not before)
        words += ["*"] * (it.kind is kinds.keyword_only and before not in (it.kind, kinds.var_positional))
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(it.kind, "")
        words.append(f"{stars}{it.name}: {it.annotation}" + ("" if stars or it.default is None else f" = {it.default}"))
    returns = "" if function.name == "__init__" or str(function.returns).startswith("_") else f" -> {function.returns}"
    head = f"def {name.rpartition('.')[2]}(" if function.name != "__init__" else f"class {name.rpartition('.')[2]}("
    line = f"{head}{', '.join(words)}){returns}"
    return (
        line if len(line) <= SIGNATURE_WIDTH else head + "".join(f"\n    {word}," for word in words) + f"\n){returns}"
    )


def _code(text: str) -> str:
    return f"\n```python3\n{text}\n```\n"


def _prose(it) -> str:
    """Return a docstring, with its indented examples as code blocks, or as a link to the guide that has them."""
    if it.docstring is None:
        return ""
    parts = re.split(r"((?:\n\n(?:    .*\n?)+)+)", it.docstring.value)
    code = [_code(re.sub(r"(?m)^    ", "", part).strip()) for part in parts]
    if it.name in EXAMPLES:
        code = [f"\nSee [the example]({EXAMPLES[it.name]}).\n"] * len(parts)
    return "".join(code[at] if at % 2 else f"\n{part.strip()}\n" for at, part in enumerate(parts) if part.strip())


def metrics() -> str:
    """Return docs/reference/metrics.md."""
    registry = Metrics(LeaderGate(), lambda: 0)._registry
    labels = {it._name: it._labelnames for it in registry._collector_to_names if hasattr(it, "_labelnames")}
    rows = []
    for family in sorted(registry.collect(), key=lambda it: it.name):
        if family.name.startswith("rendezvousd_"):
            names = labels.get(family.name, getattr(family, "_labelnames", ()))
            name = family.name + "_total" * (family.type == "counter")
            rows.append(f"| `{name}` | {family.type} | {', '.join(names)} | {family.documentation} |\n")
    return (
        f"# Metrics\n\n{MADE}\n\n"
        "[`rendezvousd --http`](../clusters/daemon.md#dashboard-and-metrics) serves these at `/metrics`,"
        " with the usual `process_*` metrics. Those with the label `run_id` belong to"
        " [single jobs](../clusters/daemon.md#metrics-of-each-job).\n\n"
        "| name | type | labels | meaning |\n| --- | --- | --- | --- |\n"
    ) + "".join(rows)


def failure_rules() -> str:
    """Return docs/reference/failure-rules.md, whose last section comes from the registry of alerts."""
    heading = "## All alerts\n"
    before = (ROOT / "docs/reference/failure-rules.md").read_text(encoding="utf-8").partition(heading)[0]
    rows = []
    for name, kind in KINDS.items():
        target = f"../{kind.page}#{kind.section}".rstrip("#")
        label = f"[`{name}`]({target})" if kind.page else f"`{name}`"
        rows.append(f"| {label} | {kind.names} | {'yes' if kind.notifies else 'no'} |\n")
    return (
        f"{before}{heading}\n{MADE}\n\n"
        "The kind is a label of the metric `rendezvousd_alerts_total`. The last column says whether `--on-event` gets"
        " each such alert as an event of the kind `alert`.\n\n"
        "| kind | what it names | event |\n| --- | --- | --- |\n"
    ) + "".join(rows)


PAGES = {
    "docs/reference/failure-rules.md": failure_rules,
    "docs/reference/options.md": cli_page.page,
    "docs/reference/python-api.md": api,
    "docs/reference/metrics.md": metrics,
}

if __name__ == "__main__":
    for path, make in PAGES.items():
        (ROOT / path).write_text(make(), encoding="utf-8")
