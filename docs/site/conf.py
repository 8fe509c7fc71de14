"""Settings of the documentation site: `make site`. Its pages are the Markdown files of the repository."""

import shutil
from pathlib import Path
from typing import Any

project = html_title = "rendezvousd"
html_theme = "furo"
html_show_copyright = html_show_sphinx = html_copy_source = False

extensions = ["myst_parser", "sphinxcontrib.mermaid"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "docs/*/*.md", "tests/README.md", "tests/*/README.md"]
myst_heading_anchors = 4
myst_fence_as_directive = ["mermaid"]
smartquotes = False  # it would join the two dashes of an option

# Here, and not in a page, so that the pages stay plain Markdown. A page that is missing here fails the build.
NAVIGATION = {
    "Start": "tutorial wrap choosing integrations/README",
    "Scripts": "rescue rescue-messages rescue-costs rehearsal loops shards checkpoints elastic worker-api in-process",
    "Clusters": "hosting daemon-loss security gpu slurm kubernetes docker torchrun",
    "Trouble": "start operations alerts rdzvctl",
    "Reference": "rdzvrun daemon cli api metrics upgrading versions ../CHANGELOG ../SECURITY",
    "Design": "design adapters glossary zygote benchmarks transcripts/README ../CONTRIBUTING ../tests/README",
}
BELOW = {"docs/integrations/README": "docs/integrations/*.md", "tests/README": "tests/*/README.md"}
MOVED = "This page is now part of"  # such a page serves old links, and is not in the navigation


def _toctree(entries: list[str], option: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *entries, "```", ""])


def _add_navigation(app: Any, name: str, source: list[str]) -> None:
    if name == root_doc:
        for caption, pages in NAVIGATION.items():
            source[0] += _toctree([f"docs/{page}" for page in pages.split()], f":caption: {caption}")
    elif name in BELOW:
        root = Path(app.srcdir)
        below = [page for page in sorted(root.glob(BELOW[name])) if MOVED not in page.read_text()]
        names = [str(page.relative_to(root).with_suffix("")) for page in below]
        source[0] += _toctree([f"/{other}" for other in names if other != name], "")
    elif MOVED in source[0]:
        source[0] = f"---\norphan: true\nnosearch: true\n---\n{source[0]}"


def _add_index(app: Any, _: Exception | None) -> None:
    if (first := Path(app.outdir, "README.html")).exists():
        shutil.copy(first, first.with_name("index.html"))


def setup(app: Any) -> None:
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _add_index)
