"""Links into the manual keep working: those that people have saved, and those that the programs print."""

from __future__ import annotations

import re
from pathlib import Path

from rdzv.operator.topics import Topic
from tests.lives.oracle.excuses import EXCUSES
from tests.project.docs.pages import anchors
from tests.support.paths import ROOT

# Each line has a page of an earlier release, and its anchors.
OLD = [line.split() for line in Path(__file__).with_name("old_links.txt").read_text().splitlines()]
MOVED = dict(line.split() for line in (ROOT / "docs/site/redirects.txt").read_text().splitlines())
MANUAL = "docs/troubleshooting/job-does-not-train.md"
NAMED = re.compile(r"(?<![\w/])(docs/[\w/-]+\.md)(?:#([\w-]+))?")


def _leads_somewhere(page: str, anchor: str) -> bool:
    return (ROOT / page).is_file() and (not anchor or anchor in anchors((ROOT / page).read_text()))


def test_each_old_page_exists_or_is_redirected() -> None:
    assert [page for page, *_ in OLD if (ROOT / page).is_file() == (page in MOVED)] == []


def test_each_redirect_leads_from_an_old_link_to_a_present_one() -> None:
    old = {f"{page}#{it}".rstrip("#") for page, *of_page in OLD for it in ("", *of_page)}
    assert [it for it in MOVED if it not in old or _leads_somewhere(*it.partition("#")[::2])] == []
    assert [it for it in MOVED.values() if not _leads_somewhere(*it.partition("#")[::2])] == []


def test_each_answer_of_rdzvctl_leads_to_a_section() -> None:
    assert [topic for topic in Topic if not _leads_somewhere(MANUAL, topic.value)] == []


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
