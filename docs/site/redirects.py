"""Lead old links of the site to their subject. Each line of redirects.txt has an old link and its new place.

An old anchor without a line follows its page.
Sphinx's extensions for redirects do not serve, because they cannot move an anchor to another page.
"""

import json
from pathlib import Path
from typing import Any

MOVED = dict(line.split() for line in Path(__file__).with_name("redirects.txt").read_text().splitlines())
SCRIPT = """{
  const moved = %s;
  const root = new URL("..", document.currentScript.src).href;
  const link = location.href.replace(location.search, "").slice(root.length);
  const page = moved[link.split("#")[0]];
  const place = moved[link] ?? (page && (page.includes("#") ? page : page + location.hash));
  if (place) location.replace(root + place);
}
"""
REMOVED_PAGE = """<!doctype html><title>Moved</title><script src="{root}_static/redirects.js"></script>
<a href="{root}{place}">This page has moved.</a>
"""


def _html(link: str) -> str:
    return link.replace(".md", ".html")


def _write(app: Any, _: Exception | None) -> None:
    if app.builder.format != "html":
        return
    moved = {_html(old): _html(new) for old, new in MOVED.items()}
    Path(app.outdir, "_static/redirects.js").write_text(SCRIPT % json.dumps(moved))
    for old, place in moved.items():
        if "#" not in old:
            Path(app.outdir, old).parent.mkdir(exist_ok=True)
            Path(app.outdir, old).write_text(REMOVED_PAGE.format(root="../" * old.count("/"), place=place))


def setup(app: Any) -> None:
    app.add_js_file("redirects.js")
    app.connect("build-finished", _write)
