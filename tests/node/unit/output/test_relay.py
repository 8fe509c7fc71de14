"""The output of workers, from real pipes and files to a real pipe."""

from __future__ import annotations

import asyncio
import os
import pty
import random
import select
import termios
import threading
import tty
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rdzv.node.output.log_writer import LogFile, LogWriter
from rdzv.node.output.relay import FilteredCopy, Relay, Stream, channel, pipe
from rdzv.node.output.tail import TAIL_BYTES
from rdzv.node.output.writer import StreamWriter
from rendezvousd.common import aio
from tests.support.in_thread import in_thread

PATIENCE_S = 60.0  # for conditions that must hold, on the busiest machine


class PipeReader:
    """Reads a pipe as fast as possible, in a thread."""

    def __init__(self) -> None:
        self.fd, self.theirs = os.pipe()
        self.data = b""
        self._thread = threading.Thread(target=self._read)

    def start(self) -> None:
        self._thread.start()

    def end(self) -> bytes:
        """Return everything that was written, after the last writer has closed the pipe."""
        os.close(self.theirs)
        self._thread.join()
        os.close(self.fd)
        return self.data

    def _read(self) -> None:
        while chunk := os.read(self.fd, 1 << 20):
            self.data += chunk


@asynccontextmanager
async def relaying() -> AsyncIterator[tuple[Relay, StreamWriter, PipeReader]]:
    """Yield a relay to one writer. When the scope ends, all its output has been written."""
    reader = PipeReader()
    writer, relay = StreamWriter(reader.theirs, "host"), Relay()
    reader.start()
    try:
        yield relay, writer, reader
    finally:
        try:
            await relay.close()
        finally:
            await in_thread(writer.close)
            reader.end()


def run(story: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def bounded() -> None:
        async with aio.timeout(PATIENCE_S):
            await story()

    asyncio.run(bounded())


def write(fd: int, data: bytes) -> None:
    """Write as a worker does: in one write where the pipe has room."""
    while data:
        data = data[os.write(fd, data) :]


def worker(relay: Relay, writer: StreamWriter | None, rank: int | None) -> tuple[Stream, int]:
    """Return a stream that reads from a pipe, and the end to write to."""
    ours, theirs = channel(like=0 if not os.isatty(0) else 1)
    stream = Stream(ours, writer=writer, prefix=None if rank is None else b"[host:%d] " % rank)
    relay.add(stream)
    return stream, theirs


def test_large_outputs_of_several_workers_arrive_complete_with_whole_lines() -> None:
    workers, lines = 4, 20_000
    seen: dict[bytes, int] = {}

    def write_output(rank: int, fd: int) -> None:
        dice = random.Random(rank)
        rest = b"".join(b"%d %d %s\n" % (rank, i, b"x" * dice.randrange(100)) for i in range(lines))
        while rest:
            size = dice.choice([1, 10, 1000, 100_000])
            write(fd, rest[:size])
            rest = rest[size:]
        os.close(fd)

    async def story() -> None:
        async with relaying() as (relay, writer, reader):
            streams, speakers = [], []
            for rank in range(workers):
                stream, fd = worker(relay, writer, rank)
                streams.append(stream)
                speakers.append(in_thread(write_output, rank, fd))
            await asyncio.gather(*speakers)
            await relay.finish(streams)
        for line in reader.data.splitlines():
            prefix, speaker, number, *_ = line.split(b" ")
            assert prefix == b"[host:%s]" % speaker
            assert seen.setdefault(speaker, 0) == int(number)
            seen[speaker] += 1
        assert list(seen.values()) == [lines] * workers

    run(story)


def test_long_lines_binary_bytes_and_an_incomplete_last_line() -> None:
    dice = random.Random(1)
    blob = bytes(c for c in dice.randbytes(100_000) if c != 0x0A)
    written = [blob, b"y" * 3_000_000, b"", b"\x00\xff\xfe", b"cut off"]

    async def story() -> None:
        async with relaying() as (relay, writer, reader):
            stream, fd = worker(relay, writer, 0)
            await in_thread(write, fd, b"\n".join(written))
            os.close(fd)
            await relay.finish([stream])
        assert reader.data == b"".join(b"[host:0] " + line + b"\n" for line in written)

    run(story)


def test_the_output_of_a_single_worker_is_passed_on_unchanged() -> None:
    async def story() -> None:
        async with relaying() as (relay, writer, reader):
            stream, fd = worker(relay, writer, None)
            write(fd, b"\r 10%")
            await relay.drain([stream])
            writer.put(b"[host] printed in between\n")
            write(fd, b"\r 20%\n\x00")
            os.close(fd)
            await relay.finish([stream])
        assert reader.data == b"\r 10%\n[host] printed in between\n\r 20%\n\x00"

    run(story)


def test_the_end_of_a_stream_is_known_when_it_was_drained() -> None:
    async def story() -> None:
        async with relaying() as (relay, writer, _):
            shown, fd = worker(relay, writer, 0)
            hidden, other = worker(relay, None, 1)
            for i in range(3000):
                write(fd, b"line %d\n" % i)
            write(other, b"no one sees this")
            await relay.drain([shown, hidden])
            assert len(shown.tail.last) == TAIL_BYTES
            assert shown.tail.last.endswith(b"line 2998\nline 2999\n")
            assert hidden.tail.last == b"no one sees this"
            os.close(fd)
            os.close(other)
            await relay.finish([shown, hidden])

    run(story)


def test_a_stream_ends_when_its_last_writer_has_closed_it() -> None:
    async def story() -> None:
        async with relaying() as (relay, writer, reader):
            stream, fd = worker(relay, writer, 0)
            write(fd, b"last words")
            os.close(fd)
            while not stream.ended:
                await relay.drain([])  # earlier requests are done
        assert reader.data == b"[host:0] last words\n"

    run(story)


def test_a_stream_that_a_process_keeps_open_ends_with_its_round() -> None:
    async def story() -> None:
        async with relaying() as (relay, writer, reader):
            stream, fd = worker(relay, writer, 0)
            write(fd, b"last words")
            await relay.finish([stream])
            assert stream.ended
            os.close(fd)
        assert reader.data == b"[host:0] last words\n"

    run(story)


def test_a_log_file_gets_all_output_and_matching_lines_are_copied(tmp_path: Path) -> None:
    log, copied = tmp_path / "stdout.log", tmp_path / "filtered_stdout.log"

    async def story() -> None:
        async with relaying() as (relay, writer, reader):
            files = LogWriter(print)
            copy = FilteredCopy(LogFile(files, str(copied)), ("apple", "", "orange"))
            ours, theirs = pipe()
            stream = Stream(ours, writer=writer, prefix=b"[host:0] ", log=LogFile(files, str(log)), copy=copy)
            relay.add(stream)
            for i in range(50_000):
                write(theirs, b"%s %d\n" % ((b"apple", b"pear", b"plum")[i % 3], i))
            write(theirs, b"an orange without end")
            os.close(theirs)
            await relay.finish([stream])
            copy.close()
            files.close()
        lines = log.read_bytes().splitlines()
        assert len(lines) == 50_001
        assert reader.data.splitlines() == [b"[host:0] " + line for line in lines]
        wanted = [line for line in lines if b"apple" in line or b"orange" in line]
        assert copied.read_bytes().splitlines() == [b"[host:0] " + line for line in wanted]

    run(story)


def test_a_console_that_may_drop_blocks_no_worker_and_lost_lines_are_counted() -> None:
    lines, pending_max = 200_000, 1 << 20

    async def story() -> None:
        reader = PipeReader()
        writer, relay = StreamWriter(reader.theirs, "host", pending_max, may_drop=True), Relay()
        stream, fd = worker(relay, writer, 0)
        written = b"".join(b"%d %s\n" % (i, b"x" * 90) for i in range(lines))
        await in_thread(write, fd, written)
        os.close(fd)
        await relay.finish([stream])
        assert writer._pending <= pending_max
        reader.start()
        await relay.close()
        await in_thread(writer.close)
        shown, dropped = 0, 0
        for line in reader.end().splitlines():
            match line.split():
                case [b"[host:0]", number, _]:
                    assert int(number) == shown + dropped
                    shown += 1
                case [b"[host]", b"...", number, b"lines", b"dropped", b"here", b"..."]:
                    dropped += int(number)
                case _:
                    raise AssertionError(line)
        assert shown + dropped == lines
        assert shown > 0
        assert dropped > 0

    run(story)


def test_a_pipe_that_is_not_read_slows_the_worker_down_and_gets_all_lines() -> None:
    pending_max = 1 << 20
    written = b"".join(b"%d %s\n" % (i, b"x" * 90) for i in range(100_000))

    async def story() -> None:
        reader = PipeReader()
        writer, relay = StreamWriter(reader.theirs, "host", pending_max), Relay()
        stream, fd = worker(relay, writer, 0)
        writing = asyncio.ensure_future(in_thread(write, fd, written))
        while not writer.is_full or select.select((), (fd,), (), 0)[1]:
            await asyncio.wait({writing}, timeout=0.01)
        assert not writing.done()
        assert writer._pending < 2 * pending_max
        reader.start()
        await writing
        os.close(fd)
        await relay.finish([stream])
        await relay.close()
        await writer.flush()
        writer.close()
        assert reader.end().replace(b"[host:0] ", b"") == written

    run(story)


def test_a_signal_ends_the_wait_for_a_reader_and_that_is_a_loss(monkeypatch) -> None:
    monkeypatch.setattr("rdzv.node.output.writer.STALL_S", 0.01)
    reader = PipeReader()
    writer = StreamWriter(reader.theirs, "host")
    seen = []
    writer.put(b"x\n" * (1 << 20), on_loss=seen.append)

    async def story() -> None:
        flushing = asyncio.ensure_future(writer.flush())
        assert not (await asyncio.wait({flushing}, timeout=0.1))[0]
        writer.hurry()
        await flushing

    run(story)
    assert seen == ["its reader was too slow"]
    reader.start()
    writer.close()
    writer._thread.join()
    reader.end()


def test_on_a_terminal_the_worker_has_a_terminal_of_the_same_size() -> None:
    console, end = pty.openpty()
    tty.setraw(end)
    termios.tcsetwinsize(end, (33, 99))

    async def story() -> None:
        writer, relay = StreamWriter(end, "host"), Relay()
        ours, theirs = channel(like=end)
        assert os.isatty(theirs)
        stream = Stream(ours, writer=writer, prefix=b"[host:0] ", terminal=end)
        relay.add(stream)
        write(theirs, b"one\ntwo\n")
        await relay.drain([stream])
        assert termios.tcgetwinsize(theirs) == (33, 99 - len("[host:0] "))
        os.close(theirs)
        await relay.finish([stream])
        await relay.close()
        writer.close()
        assert os.read(console, 1000) == b"[host:0] one\n[host:0] two\n"

    run(story)
    os.close(console)
    os.close(end)


def test_on_a_terminal_a_prompt_is_shown_and_its_rest_has_a_prefix_after_other_lines() -> None:
    console, end = pty.openpty()
    tty.setraw(end)

    async def story() -> None:
        writer, relay = StreamWriter(end, "host"), Relay()
        ours, theirs = channel(like=end)
        stream = Stream(ours, writer=writer, prefix=b"[host:0] ", terminal=end)
        relay.add(stream)
        write(theirs, b"loading ... ")
        assert await in_thread(os.read, console, 1000) == b"[host:0] loading ... "
        writer.put(b"[host:1] two\n")
        write(theirs, b"done\n")
        os.close(theirs)
        await relay.finish([stream])
        await relay.close()
        writer.close()
        shown = b""
        while not shown.endswith(b"done\n"):  # a terminal delivers each write by itself
            shown += os.read(console, 1000)
        assert shown == b"\n[host:1] two\n[host:0] done\n"

    run(story)
    os.close(console)
    os.close(end)


def test_a_non_blocking_descriptor_receives_everything() -> None:
    reader = PipeReader()
    os.set_blocking(reader.theirs, False)
    writer = StreamWriter(reader.theirs, "host")
    line = b"x" * 999 + b"\n"
    for _ in range(1000):
        assert writer.put(line)
    reader.start()
    writer.close()
    assert reader.end() == line * 1000


def test_the_caller_that_ends_the_thread_may_be_slower_than_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread looks for more calls before it sleeps. It may end before it is woken for the call that ends it."""

    async def story() -> None:
        async with relaying() as (relay, writer, _):
            ours, theirs = channel(like=os.open(os.devnull, os.O_WRONLY))
            os.close(theirs)
            relay.add(Stream(ours, writer=writer, prefix=b""))
            wake = os.eventfd_write

            def slowly(fd: int, value: int) -> None:
                wake(fd, value)
                relay._thread.join(PATIENCE_S)
                wake(fd, value)

            monkeypatch.setattr(os, "eventfd_write", slowly)

    run(story)


def test_a_drain_keeps_the_order_of_two_streams():
    async def story():
        async with relaying() as (relay, writer, reader):
            (out, their_out), (err, their_err) = pipe(), pipe()
            streams = [Stream(err, writer=writer, prefix=b""), Stream(out, writer=writer, prefix=b"")]
            for stream in streams:
                relay.add(stream)
            is_busy, may_go_on = threading.Event(), threading.Event()
            relay._call(lambda: (is_busy.set(), may_go_on.wait()))
            await in_thread(is_busy.wait)
            os.write(their_out, b"first\n")
            os.write(their_err, b"second\n")
            finishing = asyncio.create_task(relay.finish(streams))
            await asyncio.sleep(0)
            may_go_on.set()
            await finishing
        os.close(their_out)
        os.close(their_err)
        assert reader.data == b"first\nsecond\n"

    run(story)
