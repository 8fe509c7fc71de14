"""Settings of the documentation site: `make site`. Its pages are the Markdown files of the repository."""

import shutil
import sys
from pathlib import Path
from typing import Any

project = html_title = "rendezvousd"
html_theme = "furo"
html_static_path = html_css_files = ["style.css"]
html_show_copyright = html_show_sphinx = html_copy_source = False

sys.path.insert(0, str(Path(__file__).parent))
extensions = ["myst_parser", "sphinxcontrib.mermaid", "redirects"]
root_doc = "README"
include_patterns = ["*.md", "docs/*.md", "docs/*/*.md", "tests/*.md", "tests/*/README.md"]
myst_heading_anchors = 4
myst_fence_as_directive = ["mermaid"]
smartquotes = False  # it would join the two dashes of an option

# Here, and not in a page, so that the pages stay plain Markdown. A page that is missing here fails the build.
NAVIGATION = {
    "Get started": "tutorial torchrun wrap head-host long-jobs alternatives",
    "Frameworks": (
        "scripts integrations/trainers loops shards integrations/README rehearsal checkpoints saved-steps curves"
        " worker-api"
    ),
    "Clusters": "ssh slurm kubernetes spot hosting daemon security daemon-loss gpu bad-hosts",
    "Concepts": "elastic services rescue overhead interval dead-hosts silence outages in-process zygote inside",
    "Troubleshooting": "start crashes operations alerts rescue-messages debugging",
    "Reference": "rdzvrun rdzvctl cli api protocol metrics limits versions benchmarks upgrading glossary ../CHANGELOG",
    "Internals": "design transcripts/README ../CONTRIBUTING ../tests/README ../tests/matrix ../SECURITY",
}
BELOW = {"docs/integrations/README": "docs/integrations/*.md", "tests/README": "tests/*/README.md"}
PLACED = {f"docs/{page}" for pages in NAVIGATION.values() for page in pages.split()}


def _toctree(entries: list[str], option: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *entries, "```", ""])


def _add_navigation(app: Any, name: str, source: list[str]) -> None:
    if name == root_doc:
        for caption, pages in NAVIGATION.items():
            source[0] += _toctree([f"docs/{page}" for page in pages.split()], f":caption: {caption}")
    elif name in BELOW:
        root = Path(app.srcdir)
        names = [str(page.relative_to(root).with_suffix("")) for page in sorted(root.glob(BELOW[name]))]
        source[0] += _toctree([f"/{other}" for other in names if other not in PLACED], "")


def _add_index(app: Any, _: Exception | None) -> None:
    if (first := Path(app.outdir, "README.html")).exists():
        shutil.copy(first, first.with_name("index.html"))


def setup(app: Any) -> None:
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _add_index)
