"""The code blocks of the documentation."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass

from tests.support.paths import ROOT

PAGES = ("README.md", *(str(page.relative_to(ROOT)) for page in sorted(ROOT.glob("docs/*/*.md"))))

TUTORIAL = "docs/get-started/quickstart.md"
PROMPT = "$ "

_BLOCK = re.compile(r"((?:^<!-- [^\n]* -->\n)*)^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_DIRECTIVE = re.compile(r"<!-- (printed by|beside|file): (.*) -->")


@dataclass(frozen=True)
class Block:
    page: str
    line: int  # of the fence
    language: str
    text: str
    printed_by: str  # the story that prints it
    beside: tuple[str, ...]  # commands that run with those of the block
    file: str  # the example that it shows

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    def commands(self) -> list[str]:
        """The shell commands of the block, with continued lines joined and without comments."""
        lines = self.text.replace("\\\n", " ").splitlines()
        split = [shlex.split(line, comments=True) for line in lines]
        return [shlex.join(words) for words in split if words]

    def typed(self) -> list[str]:
        """The commands in an excerpt of a console, without their prompt."""
        return [line.removeprefix(PROMPT) for line in self.text.splitlines() if line.startswith(PROMPT)]

    def printed(self) -> str:
        """The other lines of that excerpt."""
        return "\n".join(line for line in self.text.splitlines() if not line.startswith(PROMPT))


def blocks(page: str, language: str | None = None) -> list[Block]:
    """The fenced blocks of a page, by default of every language."""
    text = (ROOT / page).read_text()
    found = []
    for match in _BLOCK.finditer(text):
        directives = _DIRECTIVE.findall(match[1])
        found.append(
            Block(
                page=page,
                line=text.count("\n", 0, match.end(1)) + 1,
                language=match[2],
                text=match[3],
                printed_by=next((value for name, value in directives if name == "printed by"), ""),
                file=next((value for name, value in directives if name == "file"), ""),
                beside=tuple(value for name, value in directives if name == "beside"),
            )
        )
    return [block for block in found if language in (None, block.language)]


def unfenced(page: str) -> list[str]:
    """Indented code blocks, which no test would look at."""
    text = _BLOCK.sub("", (ROOT / page).read_text())
    return re.findall(r"(?<=\n\n)    \S.*", text)


def anchors(markdown: str) -> set[str]:
    """Return the anchors that GitHub gives to the headings, and those that the page names itself."""
    prose = re.sub(r"\]\([^)]*\)", "", _BLOCK.sub("", markdown))
    headings = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    named = re.findall(r'<a id="([^"]+)"></a>', prose)
    return {*named, *(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)}
