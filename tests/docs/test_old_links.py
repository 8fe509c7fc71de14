"""Links into the manual keep working: those that people have saved, and those that the programs print."""

from __future__ import annotations

import re
from pathlib import Path

from rdzv.operator.show import MANUAL
from rdzv.operator.topics import Topic
from tests.docs.pages import anchors
from tests.paths import ROOT

# Each line has a page of release 0.4, and its anchors.
OLD = [line.split() for line in Path(__file__).with_name("old_links.txt").read_text().splitlines()]
NAMED = re.compile(r"(?<![\w/])(docs/[\w/-]+\.md)(?:#([\w-]+))?")


def _leads_somewhere(page: str, anchor: str) -> bool:
    return (ROOT / page).is_file() and (not anchor or anchor in anchors((ROOT / page).read_text()))


def test_each_old_page_and_anchor_exists() -> None:
    assert [(page, it) for page, *old in OLD for it in ("", *old) if not _leads_somewhere(page, it)] == []


def test_each_answer_of_rdzvctl_leads_to_a_section() -> None:
    assert [topic for topic in Topic if not _leads_somewhere(MANUAL, topic.value)] == []


def test_each_page_that_a_program_or_a_manifest_names_exists() -> None:
    files = [it for folder in ("client", "rendezvousd", "deploy", "examples") for it in (ROOT / folder).rglob("*.*")]
    texts = [it.read_text(errors="replace") for it in files if it.is_file() and it.suffix != ".pyc"]
    named = {link for text in texts for link in NAMED.findall(text)}
    assert len(named) > 10
    assert [link for link in named if not _leads_somewhere(*link)] == []


def test_a_missing_anchor_is_noticed() -> None:
    assert not _leads_somewhere(MANUAL, "no-such-section")
    assert not _leads_somewhere("docs/no-such-page.md", "")
