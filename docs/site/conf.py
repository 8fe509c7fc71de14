"""Settings of the documentation site: `make site`. Its pages are the Markdown files of the repository."""

import shutil
from pathlib import Path
from typing import Any

project = html_title = "rendezvousd"
html_theme = "furo"
html_static_path = html_css_files = ["style.css"]
html_show_copyright = html_show_sphinx = html_copy_source = False

extensions = ["myst_parser", "sphinxcontrib.mermaid"]
root_doc = "README"
TESTS_PAGES = "tests/*/**/README.md"
include_patterns = ["*.md", "docs/**.md", "tests/**.md"]
myst_heading_anchors = 4
myst_fence_as_directive = ["mermaid"]
smartquotes = False  # it would join the two dashes of an option

# Here, and not in a page, so that the pages stay plain Markdown. A page that is missing here fails the build.
NAVIGATION = {
    "get-started": (
        "install quickstart your-job coming-from-torchrun keep-your-launch-command first-cluster long-jobs alternatives"
    ),
    "frameworks": (
        "checkpoints rehearse-a-resume hugging-face-and-lightning other-frameworks wandb-and-tensorboard"
        " progress-drains-and-store"
    ),
    "clusters": ("ssh slurm kubernetes spot-instances endpoints daemon tokens-and-tls daemon-loss gpu bad-hosts"),
    "concepts": (
        "elastic-jobs services failure-detection outages in-process-recovery fast-restarts compile-cache"
        " inside-a-worker"
    ),
    "troubleshooting": ("job-does-not-start crashes job-does-not-train hangs-and-alerts debugging"),
    "rescue": (
        "overview costs trainers own-loop sharded-models rehearsal clusters continue-or-export snapshots failures"
        " messages rules limits"
    ),
    "reference": (
        "rdzvrun rdzvctl options python-api protocol metrics limits failure-rules tested-versions"
        " benchmarks upgrading glossary ../../CHANGELOG"
    ),
    "internals": ("design transcripts/README ../../CONTRIBUTING ../../tests/README ../../tests/matrix ../../SECURITY"),
}


def _toctree(entries: list[str], option: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", option, "", *entries, "```", ""])


def _add_navigation(app: Any, name: str, source: list[str]) -> None:
    if name == root_doc:
        for folder, pages in NAVIGATION.items():
            caption = folder.replace("-", " ").capitalize()
            source[0] += _toctree([f"docs/{folder}/{page}" for page in pages.split()], f":caption: {caption}")
    elif name == "tests/README":
        pages_below = sorted(Path(app.srcdir).glob(TESTS_PAGES))
        source[0] += _toctree([f"/{page.relative_to(app.srcdir).with_suffix('')}" for page in pages_below], "")


def _add_index(app: Any, _: Exception | None) -> None:
    if (first := Path(app.outdir, "README.html")).exists():
        shutil.copy(first, first.with_name("index.html"))


def setup(app: Any) -> None:
    app.connect("source-read", _add_navigation)
    app.connect("build-finished", _add_index)
