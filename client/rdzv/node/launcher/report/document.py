"""One HTML file with a summary and the daemon's page of a job. It loads nothing from elsewhere."""

from __future__ import annotations

import base64
import json
import secrets
import time
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import Any

import rendezvousd
from rdzv.node.launcher.report.summary import SummarySection

STATIC = Path(rendezvousd.__file__).parent / "http" / "static"


def render(
    run_id: str, outcome: str, exit_code: int, sections: Sequence[SummarySection], page: dict[str, Any] | None
) -> str:
    """Return the file. The summary needs no JavaScript. `page`: None: the file has only the summary."""
    nonce = secrets.token_hex(16)
    policy = f"default-src 'none'; style-src 'unsafe-inline'; script-src 'nonce-{nonce}' data:"
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{escape(run_id)}</title>
<style>{_read("page.css")}</style>
</head>
<body>
<main>
<section id="summary">
<h1>{escape(run_id)}</h1>
<p class="outcome {"bad" if exit_code else "good"}">{escape(outcome)}</p>
<p class="idle">Ended on {time.strftime("%Y-%m-%d at %H:%M:%S %Z")}.</p>
{"".join(map(_section, sections))}</section>
{"" if page is None else _page(page, nonce)}
</main>
</body>
</html>
"""


def _section(section: SummarySection) -> str:
    parts = [f"<h2>{escape(section.title)}</h2>"]
    if section.text:
        parts.append(f"<p>{escape(section.text)}</p>")
    if section.command:
        parts.append(f'<pre tabindex="0">{escape(section.command)}</pre>')
    if section.items:
        parts += ["<ul>", *(f"<li>{escape(item)}</li>" for item in section.items), "</ul>"]
    return "\n".join(parts) + "\n"


def _page(page: dict[str, Any], nonce: str) -> str:
    markup = _read("index.html").partition("<main>")[2].partition("</main>")[0]
    state = json.dumps(page).replace("<", "\\u003c")  # no text may end the element
    modules = {path.name: _module_url(path.name) for path in STATIC.glob("*.js")}
    return f"""{markup}
<script type="application/json" id="saved">{state}</script>
<script type="importmap" nonce="{nonce}">{json.dumps({"imports": modules})}</script>
<script type="module" nonce="{nonce}">import "page.js";</script>"""


def _module_url(name: str) -> str:
    source = _read(name).replace(' from "./', ' from "')  # nothing is relative to a data URL
    return f"data:text/javascript;base64,{base64.b64encode(source.encode()).decode()}"


def _read(name: str) -> str:
    return (STATIC / name).read_text(encoding="utf-8")
