"""The bytes of a worker as lines of a console, in pieces of any size."""

from __future__ import annotations

from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from rdzv.node.output.line_prefixer import LINE_MAX, LinePrefixer

PREFIX = b"[host:3] "
PARTS = st.one_of(st.sampled_from([b"\n", b"\r", b"\r\n", b"", PREFIX, b"\x00\xff"]), st.binary(max_size=20))


def shown(chunks: Iterable[bytes]) -> bytes:
    lines = LinePrefixer(PREFIX)
    return b"".join([*(lines.feed(chunk) for chunk in chunks), lines.end()])


def expected(data: bytes) -> bytes:
    """Return every line with the prefix. The last one gets its missing newline."""
    whole = data if not data or data.endswith(b"\n") else data + b"\n"
    return b"".join(PREFIX + line + b"\n" for line in whole.split(b"\n")[:-1])


@given(st.lists(PARTS))
def test_any_bytes_cut_anywhere_give_the_same_lines(chunks: list[bytes]) -> None:
    assert shown(chunks) == expected(b"".join(chunks))


@given(st.lists(PARTS))
def test_shown_output_always_ends_with_a_complete_line(chunks: list[bytes]) -> None:
    lines = LinePrefixer(PREFIX)
    for chunk in chunks:
        printed = lines.feed(chunk)
        assert not printed or (printed.startswith(PREFIX) and printed.endswith(b"\n"))


@given(st.lists(st.tuples(PARTS, st.booleans())), st.booleans())
def test_a_line_that_is_shown_while_it_grows_loses_no_byte(chunks: list[tuple[bytes, bool]], on_terminal: bool) -> None:
    lines = LinePrefixer(PREFIX, on_terminal=on_terminal)
    printed = []
    for chunk, look in chunks:
        printed.append(lines.feed(chunk))
        if look:
            printed.append(lines.live())
    printed.append(lines.end())
    data = b"".join(chunk for chunk, _ in chunks)
    if PREFIX not in data:
        assert b"".join(printed).replace(PREFIX, b"").removesuffix(b"\n") == data.removesuffix(b"\n")


def test_a_progress_bar_keeps_its_prefix_when_it_rewrites_itself() -> None:
    lines = LinePrefixer(PREFIX)
    assert lines.feed(b"\r 10%") == b""
    assert lines.live() == PREFIX + b"\r" + PREFIX + b" 10%"
    assert lines.live() == b""
    assert lines.feed(b"\r 20%") == b""
    assert lines.live() == b"\r" + PREFIX + b" 20%"
    assert lines.feed(b"\rdone\nnext\n") == b"\r" + PREFIX + b"done\n" + PREFIX + b"next\n"


def test_an_incomplete_line_is_not_shown() -> None:
    lines = LinePrefixer(PREFIX)
    assert lines.feed(b"loading ... ") == b""
    assert lines.live() == b""
    assert lines.feed(b"done\n") == PREFIX + b"loading ... done\n"


def test_on_a_terminal_a_prompt_is_shown_before_its_line_ends() -> None:
    lines = LinePrefixer(PREFIX, on_terminal=True)
    assert lines.feed(b"(Pdb) ") == b""
    assert lines.live() == PREFIX + b"(Pdb) "
    assert lines.live() == b""
    assert lines.feed(b"1\nnext\n") == b"1\n" + PREFIX + b"next\n"


def test_a_line_without_an_end_is_shown_in_pieces() -> None:
    lines = LinePrefixer(PREFIX)
    piece = b"x" * (LINE_MAX // 2)
    assert lines.feed(piece) == lines.feed(piece) == b""
    assert lines.feed(b"!") == PREFIX + piece + piece + b"!\n"
    assert lines.feed(b"next\n") == PREFIX + b"next\n"
