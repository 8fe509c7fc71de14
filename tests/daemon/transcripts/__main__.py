"""Write docs/internals/transcripts: `make docs`."""

from __future__ import annotations

from tests.daemon.transcripts.stories import FOLDER, STORIES

if __name__ == "__main__":
    for name, story in STORIES.items():
        (FOLDER / name).write_text(story().text, encoding="utf-8")
