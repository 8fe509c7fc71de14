"""The transcripts in docs/internals/transcripts show what the code does today."""

from __future__ import annotations

import re
from difflib import unified_diff

import pytest

from tests.daemon.transcripts.stories import FOLDER, STORIES

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize("name", STORIES)
def test_a_transcript_is_up_to_date(name: str) -> None:
    path, now = FOLDER / name, STORIES[name]().text
    before = path.read_text(encoding="utf-8") if path.exists() else ""
    diff = "\n".join(
        unified_diff(before.splitlines(), now.splitlines(), "in docs/internals/transcripts", "now", lineterm="")
    )
    assert before == now, f"{name} has changed. Run `make docs`, and review the difference:\n{diff}"


def test_the_readme_lists_every_transcript_in_reading_order() -> None:
    listed = re.findall(r"\]\((.+?\.txt)\)", (FOLDER / "README.md").read_text(encoding="utf-8"))
    assert listed == list(STORIES)
    assert sorted(path.name for path in FOLDER.glob("*.txt")) == sorted(STORIES), "a file has no story"
