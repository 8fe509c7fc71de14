"""Sum up py-spy's samples of one worker and its loader processes, in the terms of the script. Pure."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import takewhile

import msgspec

from rdzv.page.own_time import Activity, activity_of
from rendezvousd.common.model import short_frame
from rendezvousd.common.stacks import frame, function_of, is_own, without_ours
from rendezvousd.v1 import rendezvous_pb2 as pb

PLACES_MAX = 4
TEXT_BYTES = 56  # with PLACES_MAX, the replies of 8,192 ranks fit into one message
LOADER_LOOP = "_worker_loop"
_THREAD = re.compile(r'Process (\d+) Thread (\w+) "(.*)"')
_PACKAGE = re.compile(r"/(?:site|dist)-packages/(\w+)")
_FETCH = re.compile(r"/utils/data/|/stateful_dataloader/")

Stack = tuple[str, ...]  # the innermost frame first


class _Frame(msgspec.Struct):
    name: str
    file: str | None = None
    line: int | None = None


class _Thread(msgspec.Struct):
    name: str
    samples: list[list[int]]  # indexes of frames, the outermost first


class _Shared(msgspec.Struct):
    frames: list[_Frame]


class _Speedscope(msgspec.Struct):
    profiles: list[_Thread]
    shared: _Shared


def main_threads(speedscope: bytes) -> dict[int, Counter[Stack]]:
    """Return the samples of the main thread of each process, by pid. Raises msgspec.DecodeError."""
    record = msgspec.json.decode(speedscope, type=_Speedscope)
    # A frame without a file has the command line of its process, which may have secrets.
    texts = [frame(it.name, it.file, it.line) if it.file else "" for it in record.shared.frames]
    found: dict[int, Counter[Stack]] = defaultdict(Counter)
    for thread in record.profiles:
        if (name := _THREAD.match(thread.name)) and (name[3] == "MainThread" or name[2] == name[1]):
            stacks = (without_ours(texts[at] for at in reversed(sample) if texts[at]) for sample in thread.samples)
            found[int(name[1])].update(tuple(stack) for stack in stacks if stack)
    return {pid: stacks for pid, stacks in found.items() if stacks}


def summary(rank: int, pid: int, processes: dict[int, Counter[Stack]], *, stack_bytes: int) -> pb.RankProfile:
    """Return where a worker has spent its time. `stack_bytes`: the room for whole stacks."""
    loaders: Counter[Stack] = Counter()
    has_loaders = False
    others = {}
    for process, stacks in processes.items():
        if in_loop := _in_loader_loop(stacks):
            has_loaders = True
            if not all(map(_is_idle, in_loop)):  # an idle one may be that of the validation
                loaders += in_loop
        else:
            others[process] = stacks
    if not others:
        return pb.RankProfile(rank=rank, problem="the process runs no Python")
    training = others.get(pid) or others[min(others)]  # a shell may have started it
    by_activity: dict[Activity, Counter[Stack]] = defaultdict(Counter)
    for stack, count in training.items():
        by_activity[_activity(stack)][stack] = count
    in_data = by_activity[Activity.DATA]
    busy = Counter({stack: count for stack, count in loaders.items() if not _is_idle(stack)})
    places = _tally((_place(stack), count) for stack, count in by_activity[Activity.OWN].items())
    # Without loader processes, the worker itself loads.
    loading = busy if has_loaders else Counter({stack: count for stack, count in in_data.items() if _fetches(stack)})
    return pb.RankProfile(
        rank=rank,
        samples=training.total(),
        in_data=in_data.total(),
        data_place=_most((_asking_line(stack), count) for stack, count in in_data.items()),
        in_peers=by_activity[Activity.WAIT].total(),
        places=[pb.Sampled(text=text, count=count) for text, count in places.most_common(PLACES_MAX)],
        loader_function=_most((_loading_function(stack), count) for stack, count in loading.items()),
        loader_busy=busy.total() / loaders.total() if loaders else 0.0,
        stacks=_folded({"worker": training, "loader": loaders}, stack_bytes),
    )


def _activity(stack: Stack) -> Activity:
    return activity_of([text.partition(" (")[2].rpartition(":")[0] for text in stack])


def _in_loader_loop(stacks: Counter[Stack]) -> Counter[Stack]:
    """Return the samples in the loop of a loader process, without the frames that it has from its fork."""
    found: Counter[Stack] = Counter()
    for stack, count in stacks.items():
        functions = list(map(function_of, stack))
        if LOADER_LOOP in functions:
            found[stack[: functions.index(LOADER_LOOP) + 1]] += count
    return found


def _is_idle(stack: Stack) -> bool:
    return len(stack) < 2 or "/multiprocessing/queues.py" in stack[-2]


def _fetches(stack: Stack) -> bool:
    return any("/_utils/fetch.py" in text for text in stack)


def _loading_function(stack: Stack) -> str:
    inner = list(takewhile(lambda text: "/_utils/fetch.py" not in text, stack)) or list(stack)
    outside_python = (text for text in inner if _PACKAGE.search(text))
    return function_of(next(filter(is_own, inner), None) or next(outside_python, inner[0]))


def _asking_line(stack: Stack) -> str:
    """Return the line of the script that asks its loader for a batch, such as "train.py:11"."""
    outer = list(takewhile(lambda text: not _FETCH.search(text), reversed(stack)))[::-1] or list(stack)
    return short_frame(next(filter(is_own, outer), outer[0])).partition(" (")[2].removesuffix(")")


def _place(stack: Stack) -> str:
    """Return the innermost line of the script, and the library that works for it, unless that is torch."""
    inner = list(takewhile(lambda text: not is_own(text), stack))
    if len(inner) == len(stack):  # the script is an installed package
        return short_frame(next((text for text in stack if _PACKAGE.search(text) and "/torch/" not in text), stack[0]))
    package = next((found[1] for text in inner if (found := _PACKAGE.search(text))), "torch")
    line = short_frame(stack[len(inner)])
    return line if package == "torch" else f"{line} > {package}"


def _tally(counts: Iterable[tuple[str, int]]) -> Counter[str]:
    total: Counter[str] = Counter()
    for text, count in counts:
        total[text.encode(errors="replace")[-TEXT_BYTES:].decode(errors="ignore")] += count
    return total


def _most(counts: Iterable[tuple[str, int]]) -> str:
    return next((text for text, _ in _tally(counts).most_common(1)), "")


def _folded(kinds: dict[str, Counter[Stack]], room: int) -> Sequence[pb.Sampled]:
    """Return the most frequent stacks that fit. The rest of each kind is one entry, so that the shares stay right."""
    found = []
    for kind, stacks in kinds.items() if room > 0 else ():
        left, rest = room // len(kinds), 0
        for stack, count in stacks.most_common():
            text = ";".join((kind, *(short_frame(it).replace(";", ",") for it in reversed(stack))))
            entry = pb.Sampled(text=text, count=count)
            left -= entry.ByteSize() + 4  # with its tag and its length
            if left >= 0:
                found.append(entry)
            else:
                rest += count
        if rest:
            found.append(pb.Sampled(text=f"{kind};(rarer stacks)", count=rest))
    return found
