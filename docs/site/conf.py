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
    "How-to": "rescue checkpoints elastic worker-api in-process failover gpu operations security daemon-loss slurm "
    "kubernetes docker torchrun upgrading",
    "Reference": "rdzvrun daemon rdzvctl cli api store metrics versions benchmarks glossary ../CHANGELOG ../SECURITY",
    "Design": "design zygote transcripts/README ../CONTRIBUTING ../tests/README",
}
BELOW = {"docs/integrations/README": "*", "tests/README": "*/README"}


def _toctree(entries: list[str], option: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *entries, "```", ""])


def _add_navigation(_: Any, name: str, source: list[str]) -> None:
    if name == root_doc:
        for caption, pages in NAVIGATION.items():
            source[0] += _toctree([f"docs/{page}" for page in pages.split()], f":caption: {caption}")
    elif name in BELOW:
        source[0] += _toctree([BELOW[name]], ":glob:")


def _add_index(app: Any, _: Exception | None) -> None:
    if (first := Path(app.outdir, "README.html")).exists():
        shutil.copy(first, first.with_name("index.html"))


def setup(app: Any) -> None:
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _add_index)
