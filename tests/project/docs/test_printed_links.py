"""The links into the manual that the programs print lead to a page or a section."""

from __future__ import annotations

import re

from rdzv.operator.topics import Heading
from tests.lives.oracle.excuses import EXCUSES
from tests.project.docs.pages import anchors
from tests.support.paths import ROOT

MANUAL = "docs/troubleshooting/job-does-not-train.md"
NAMED = re.compile(r"(?<![\w/])(docs/[\w/-]+\.md)(?:#([\w-]+))?")


def _leads_somewhere(page: str, anchor: str) -> bool:
    return (ROOT / page).is_file() and (not anchor or anchor in anchors((ROOT / page).read_text()))


def test_each_answer_of_rdzvctl_leads_to_a_section() -> None:
    assert [topic for topic in Heading if not _leads_somewhere(MANUAL, topic.value)] == []


def test_each_page_that_a_program_or_a_manifest_names_exists() -> None:
    files = [it for folder in ("client", "rendezvousd", "deploy", "examples") for it in (ROOT / folder).rglob("*.*")]
    texts = [it.read_text(errors="replace") for it in files if it.is_file() and it.suffix != ".pyc"]
    named = {link for text in texts for link in NAMED.findall(text)}
    named |= {(f"docs/{it}", "") for text in texts for it in re.findall(r"page_path\(.([\w/-]+\.md)", text)}
    assert len(named) > 10
    assert [link for link in named if not _leads_somewhere(*link)] == []


def test_each_excuse_of_the_search_for_faults_leads_to_a_section() -> None:
    links = [f"docs/{excuse.manual}".partition("#") for excuse in EXCUSES]
    assert [(page, anchor) for page, _, anchor in links if not _leads_somewhere(page, anchor)] == []


def test_a_missing_anchor_is_noticed() -> None:
    assert not _leads_somewhere(MANUAL, "no-such-section")
    assert not _leads_somewhere("docs/no-such-page.md", "")
