"""The rules that hold in every history, whatever the faults. The checker reads only the history.

Each rule is a function that returns the violations in a history as text. RULES has all of them.
"""

from __future__ import annotations

import itertools
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from tests.chaos.history import Event

TRAINING = ("training", "repeating", "in_phases", "stalled")  # the activities between two steps of a round
LOSS_TOLERANCE = 1e-9  # the order of a sum varies; the losses are around 1
EXCUSED_S = 15.0  # after a fault a node may learn late that its round is over: a lease, a stop, and a margin
# The daemon's record of a job's time may differ from the clock by this share, and by the age of a view.
TIME_TOLERANCE, VIEW_S = 0.005, 1.0
# With these faults a node may be unreachable, so its workers of an older round may live for a while.
UNHEARD = re.compile(
    r"(stop|kill|flap)-launcher|kill-host|(pull|drop|slow)-(node|daemon|etcd).*|flap-cable|(kill|stop)-(daemon|etcd)"
    r"|\w+-leader.*"
)
ALONE = re.compile(r"(stop|pull|drop|slow)-daemon.*|\w+-leader.*")  # the daemon may reach no node
# These break the round at once, or never. The other workers survive.
AT_ONCE = ("kill-worker", "kill-launcher", "kill-spawner", "kill-keeper", "kill-zygote", "kill-store-server")
KILLING = (
    "kill-launcher",
    "kill-host",
    "kill-leader",
    "flap-launcher",
    "few-files-daemon",
)  # these also kill launchers with SIGKILL
_FORMED = re.compile(
    r"round (\d+): (\d+) nodes?, ranks? (\d+)(?:-(\d+))?(?: of (\d+), master ([^\s,]+))?(?:, restart (\d+)/\d+)?$"
)
_SUCCEEDED = re.compile(r"job succeeded(; the job has trained on [\w ,]+)?")  # a resized job names its sizes
_ENDED = re.compile(r"job (succeeded|failed|closed)|left the job|removed from the job|no daemon at|the daemon refused")


@dataclass(frozen=True)
class Violation:
    rule: str
    text: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.text}"


@dataclass
class CheckedRound:
    """What is known of one sealed round."""

    uid: str
    number: int
    starts: list[Event]
    resumes: list[Event]
    steps: list[Event]

    @property
    def is_complete(self) -> bool:
        """Whether each worker has recorded its start."""
        return len(self.starts) >= self.starts[0]["world"]


class ChaosHistory:
    """Events in the order of their time, and by what they are of."""

    def __init__(self, events: Iterable[Event]) -> None:
        self.events = sorted(events, key=lambda event: float(event["t"]))
        self._by_kind: dict[str, list[Event]] = defaultdict(list)
        for event in self.events:
            self._by_kind[event["event"]].append(event)
        self.rounds = self._rounds()

    def all(self, kind: str) -> list[Event]:
        return self._by_kind.get(kind, [])

    def faults(self) -> list[tuple[Event, float | None, float | None]]:
        """Return (fault, when it was repaired, when all nodes trained again) for each fault."""
        healed = {event["fault"]: float(event["t"]) for event in self.all("healed")}
        whole = {event["fault"]: float(event["t"]) for event in self.all("whole")}
        return [(fault, healed.get(fault["fault"]), whole.get(fault["fault"])) for fault in self.all("fault")]

    def _rounds(self) -> list[CheckedRound]:
        """Return the rounds in the order in which their first workers started."""
        found: dict[str, CheckedRound] = {}
        for event in self.all("start"):
            found.setdefault(event["uid"], CheckedRound(event["uid"], event["round"], [], [], [])).starts.append(event)
        for kind in ("resume", "step"):
            for event in self.all(kind):
                if event["uid"] in found:
                    (found[event["uid"]].resumes if kind == "resume" else found[event["uid"]].steps).append(event)
        return list(found.values())


Rule: TypeAlias = Callable[[ChaosHistory], Iterator[str]]


def check(events: Iterable[Event]) -> list[Violation]:
    """Return all violations in a history."""
    history = ChaosHistory(events)
    return [Violation(rule.__name__, text) for rule in RULES for text in rule(history)]


# ------------------------------------------------------------------------------------------------ rounds


def one_roster(history: ChaosHistory) -> Iterator[str]:
    """A round has one list of nodes for ever. Its workers agree on the world, and no rank exists twice."""
    for each in history.rounds:
        for key in ("round", "world", "restart", "master", "job"):
            values = {event[key] for event in each.starts}
            if len(values) > 1:
                yield f"round {each.number}: workers received different values of {key}: {sorted(map(str, values))}"
        for rank, events in _grouped(each.starts, "rank").items():
            if len(events) > 1:
                where = ", ".join(f"{event['node']} pid {event['pid']}" for event in events)
                yield f"round {each.number}: rank {rank} was started {len(events)} times: {where}"
    for number, rounds in _by_number(history).items():
        if len({each.uid for each in rounds}) > 1:
            yield f"round {number}: two rounds have this number: {', '.join(each.uid for each in rounds)}"


def numbers_grow(history: ChaosHistory) -> Iterator[str]:
    """A round that begins later has a greater number."""
    greatest = 0
    for each in history.rounds:
        if each.number < greatest:
            yield f"round {each.number} began after round {greatest}"
        greatest = max(greatest, each.number)


def ranks_tile(history: ChaosHistory) -> Iterator[str]:
    """The ranks of a round are 0 to world size - 1, consecutive on each node, as its launcher prints them."""
    for each in history.rounds:
        world = each.starts[0]["world"]
        ranks = {event["rank"] for event in each.starts}
        if not ranks <= set(range(world)):
            yield f"round {each.number}: ranks {sorted(ranks)} in a world of {world}"
        if each.steps and ranks != set(range(world)):
            yield f"round {each.number}: it trained with ranks {sorted(ranks)} of a world of {world}"
        for node, events in _grouped(each.starts, "node").items():
            mine = sorted(event["rank"] for event in events)
            if mine[-1] - mine[0] != len(mine) - 1:
                yield f"round {each.number}: node {node} has ranks {mine}"


def launchers_agree(history: ChaosHistory) -> Iterator[str]:
    """A launcher prints the same facts of a round as its workers have, and as the other launchers print."""
    started = {
        (event["round"], event["node"], event["launcher"], event["rank"]): event for event in history.all("start")
    }
    printed: dict[int, tuple[str, ...]] = {}
    assigned: dict[int, dict[int, str]] = defaultdict(dict)
    for line in history.all("line"):
        if not (found := _FORMED.match(line["text"])):
            continue
        number, first, last = int(found[1]), int(found[3]), int(found[4] or found[3])
        group_size, world, master, restart = found[2], found[5] or str(last + 1), found[6], found[7] or "0"
        facts = (world, group_size, master, restart)
        if printed.setdefault(number, facts) != facts:
            yield f"round {number}: {line['node']} prints {facts}, another launcher {printed[number]}"
        for rank in range(first, last + 1):
            if assigned[number].setdefault(rank, line["node"]) != line["node"]:
                yield f"round {number}: rank {rank} is assigned to {assigned[number][rank]} and to {line['node']}"
            worker = started.get((number, line["node"], line["launcher"], rank))
            if worker is not None and (str(worker["world"]), str(worker["restart"])) != (world, restart):
                yield f"round {number}: rank {rank} received other values than {line['node']} prints"
            if worker is not None and master is not None and worker["master"].rpartition(":")[0] != master:
                yield f"round {number}: rank {rank} received other values than {line['node']} prints"
    for number, ranks in assigned.items():
        if not set(ranks) <= set(range(int(printed[number][0]))):
            yield f"round {number}: ranks {sorted(ranks)} were assigned in a world of {printed[number][0]}"


# ------------------------------------------------------------------------------------------------ who ran when


def one_world_at_a_time(history: ChaosHistory) -> Iterator[str]:
    """When a later round has made a step, no earlier one begins another that succeeds."""
    later_at, later = float("inf"), 0
    for each in sorted(history.rounds, key=lambda each: each.number, reverse=True):
        for step in each.steps:
            if step["t0"] > later_at:
                yield (
                    f"round {each.number}: rank {step['rank']} began step {step['step']} "
                    f"{step['t0'] - later_at:.2f} s after round {later} had made one"
                )
                break
        if each.steps and min(step["t"] for step in each.steps) < later_at:
            later_at, later = min(step["t"] for step in each.steps), each.number


def no_worker_of_an_older_round(history: ChaosHistory) -> Iterator[str]:
    """Where a worker starts, no worker of an older round is alive on its node, nor on any reachable node."""
    for start in history.all("start"):
        for node, pid, number in start["older"]:
            if node == start["node"] or not _excused(history, start["t"]):
                yield (
                    f"round {start['round']}: when rank {start['rank']} started on {start['node']}, "
                    f"pid {pid} of round {number} lived on {node}"
                )


def survivors_keep_their_processes(history: ChaosHistory) -> Iterator[str]:
    """In a job whose workers can survive a round, only those are replaced that a fault has ended, or that were blocked.
    Breaks that may take a while to be noticed are left out, because workers fail meanwhile."""
    for before, after in itertools.pairwise(sorted(history.rounds, key=lambda each: each.number)):
        began, ended = before.starts[0]["t"], after.starts[0]["t"]
        if after.number != before.number + 1 or not _breaks_at_once(history, began, ended):
            continue
        if not any("survivors" in event for event in before.resumes):
            continue
        struck = [event for event in history.all("struck") if event["t"] < ended]
        excused = {event["node"] for event in struck if event["kind"] in ("spawner", "keeper") and event["t"] > began}
        excused |= {event["node"] for event in history.all("blocked") if began < event["t"] < ended}
        killed = {event["pid"] for event in struck}
        later_pids = _pids_by_launcher(after)
        for (node, launcher), pids in _pids_by_launcher(before).items():
            later = later_pids[node, launcher]
            missing = pids - later - killed
            # A round may end before a survivor has recorded its start. Then only a surplus of new pids is proof.
            has_surplus = before.is_complete and len(later - pids) > len((pids - later) & killed)
            is_proven = after.is_complete or has_surplus
            if later and missing and is_proven and node not in excused:
                yield f"round {after.number}: {node} replaced one of the pids {sorted(missing)} for no reason"


def _pids_by_launcher(each: CheckedRound) -> defaultdict[tuple[str, int], set[int]]:
    """Return the recorded workers of a round, by their node and the number of its launcher."""
    pids: defaultdict[tuple[str, int], set[int]] = defaultdict(set)
    for event in each.starts:
        pids[event["node"], event["launcher"]].add(event["pid"])
    return pids


def _breaks_at_once(history: ChaosHistory, began: float, ended: float) -> bool:
    """Return whether all faults of this time are noticed at once."""
    return all(
        fault["kind"] in AT_ONCE or fault["at"] > ended or (whole_at is not None and whole_at < began)
        for fault, _, whole_at in history.faults()
    )


def no_process_is_left_behind(history: ChaosHistory) -> Iterator[str]:
    """The processes of a dead launcher end soon after its death, and at the end at the latest."""
    for event in history.all("orphans"):
        if event["pids"]:
            yield f"after fault {event['fault']} processes of a dead launcher live: {event['pids']}"
    for event in history.all("left"):
        if event["pids"]:
            yield f"processes live though their launchers have ended: {event['pids']}"


# ------------------------------------------------------------------------------------------------ the training


def steps_follow(history: ChaosHistory) -> Iterator[str]:
    """All ranks of a round continue after the same step, and make one after another."""
    for each in history.rounds:
        resumed = {event["step"] for event in each.resumes}
        if len(resumed) > 1:
            yield f"round {each.number}: ranks go on after different steps: {sorted(resumed)}"
        for rank, events in _grouped([*each.resumes, *each.steps], "rank").items():
            steps = [event["step"] for event in events]
            if steps != list(range(steps[0], steps[0] + len(steps))):
                yield f"round {each.number}: rank {rank} made steps {_gaps(steps)}"


def nothing_saved_is_repeated(history: ChaosHistory) -> Iterator[str]:
    """Training continues from a saved checkpoint that is not older than the one before."""
    saved = {0}
    for event in history.events:
        if event["event"] == "saved":
            saved.add(event["step"])
        elif event["event"] == "resume" and event["rank"] == 0:
            survivors = bool(event.get("survivors"))
            if event["step"] < max(saved) - survivors:  # the worker that saved it may have been a step ahead, and died
                yield f"round {event['round']}: goes on after step {event['step']}; step {max(saved)} had been saved"
            elif event["step"] not in saved and not survivors:
                saved.add(event["step"])  # it was on the disk, and its writer died before it recorded this


def the_training_is_undisturbed(history: ChaosHistory) -> Iterator[str]:
    """Each step has one loss, whichever round makes it and however often. The last one equals that of a run without
    faults."""
    losses: dict[int, float] = {}
    for event in (*history.all("step"), *history.all("done"), *history.all("reference")):
        known = losses.setdefault(event["step"], event["loss"])
        if not abs(known - event["loss"]) <= LOSS_TOLERANCE:
            who = f"round {event['round']}, rank {event['rank']}" if "round" in event else "an undisturbed run"
            yield f"step {event['step']}: loss {event['loss']} ({who}), and {known} elsewhere"


def training_goes_on(history: ChaosHistory) -> Iterator[str]:
    """After each fault, training continues within its limit, and with all nodes soon after the repair."""
    ends = [float(event["t"]) for event in history.all("step") if event["rank"] == 0]
    for fault, healed_at, whole_at in history.faults():
        name = f"fault {fault['fault']} ({fault['kind']}: {fault['target']})"
        if healed_at is None:
            yield f"{name} was never healed"
            continue
        if whole_at is None or whole_at - healed_at > fault["whole_s"]:
            yield f"{name}: not all nodes train together {fault['whole_s']:.0f} s after it was healed"
            continue
        pause_s = longest_pause(ends, fault["at"], whole_at)
        if pause_s > fault["pause_s"] and not fault["together"]:
            yield f"{name}: training paused for {pause_s:.1f} s, more than {fault['pause_s']:.0f} s"


def longest_pause(ends: Sequence[float], since: float, until: float) -> float:
    """Return the longest time without a finished step that overlaps this span. `ends`: when steps were finished."""
    marks = [max((end for end in ends if end <= since), default=since)]
    marks += [end for end in ends if since < end < until]
    marks.append(min((end for end in ends if end >= until), default=until))
    return max(later - earlier for earlier, later in itertools.pairwise(marks))


def all_time_is_accounted_for(history: ChaosHistory) -> Iterator[str]:
    """What the daemon says that the job's time was spent on adds up to the clock. Its training has at least the time in
    which the workers made steps."""
    for record, events in _grouped(history.all("spent"), "record").items():
        first, last = events[0], events[-1]
        wall_s = last["t"] - first["t"]
        margin_s = TIME_TOLERANCE * wall_s + VIEW_S
        spent_s = sum(last["seconds"].values()) - sum(first["seconds"].values())
        if abs(spent_s - wall_s) > margin_s:
            yield f"{record}: {spent_s:.1f} s are accounted for, and {wall_s:.1f} s have passed"
        training_s = sum(last["seconds"].get(name, 0.0) - first["seconds"].get(name, 0.0) for name in TRAINING)
        if "setting_up" not in first["seconds"]:  # until a node reports a step, the set-up counts as training
            training_s += min(first["seconds"].get("training", 0.0), last["seconds"].get("setting_up", 0.0))
        seen_s = _trained_s(history, first["t"], last["t"])
        if training_s < seen_s - margin_s:
            yield f"{record}: {training_s:.1f} s of training, and the workers trained for {seen_s:.1f} s"


def _trained_s(history: ChaosHistory, since: float, until: float) -> float:
    """Return for how long the workers made steps in this span. A daemon that is cut off from all nodes cannot know."""
    trained_s = 0.0
    for each in history.rounds:
        ends = [step["t"] for step in each.steps if step["rank"] == 0]
        for earlier, later in itertools.pairwise(ends):
            if not _excused(history, later, ALONE):
                trained_s += max(0.0, min(later, until) - max(earlier, since))
    return trained_s


# ------------------------------------------------------------------------------------------------ restarts, ends


def restarts_are_charged_once(history: ChaosHistory) -> Iterator[str]:
    """The restart count grows by at most one from round to round, and only if a worker can have failed."""
    rounds = sorted(history.rounds, key=lambda each: each.number)
    faults = history.faults()
    for before, after in itertools.pairwise(rounds):
        rise = after.starts[0]["restart"] - before.starts[0]["restart"]
        if rise < 0:
            yield f"round {after.number}: restart {after.starts[0]['restart']} after {before.starts[0]['restart']}"
        if rise > after.number - before.number:
            yield f"round {after.number}: {rise} restarts more than in round {before.number}"
        began, ended = before.starts[0]["t"], after.starts[0]["t"]
        if rise > 0 and not any(
            fault["charged"] and fault["at"] < ended and (whole_at is None or whole_at > began)
            for fault, _, whole_at in faults
        ):
            yield f"round {after.number}: a restart was used, and no worker had been struck"


def causes_agree(history: ChaosHistory) -> Iterator[str]:
    """The last cause that launchers print for the end of a round is the same for all connected ones."""
    named: dict[str, dict[tuple[str, int], str]] = defaultdict(dict)
    for line in history.all("line"):
        if (found := re.match(r"round (\d+) is over: (.*)", line["text"])) and "does not know it" not in found[2]:
            cause, _, _ = found[2].partition(";")  # then comes what the daemon does about it
            named[found[1]][line["node"], line["launcher"]] = cause
    ends = {int(number): causes for number, causes in named.items()}
    for number, causes in ends.items():
        at = max((event["t"] for each in history.rounds if each.number == number for event in each.starts), default=0.0)
        if len(set(causes.values())) > 1 and not _cut_off_after(history, at):
            yield f"round {number}: launchers name different causes: {sorted(set(causes.values()))}"


def the_end_is_the_same_for_all(history: ChaosHistory) -> Iterator[str]:
    """No launcher ends before training does, except killed ones. Then all succeed and print it."""
    finish = history.all("finish")
    finished_at = finish[0]["t"] if finish else float("inf")
    last: dict[tuple[str, int], list[str]] = defaultdict(list)
    for line in history.all("line"):
        if _ENDED.match(line["text"]):
            last[line["node"], line["launcher"]].append(line["text"])
    codes: dict[str, int] = {}
    for event in history.all("exit"):
        who = (event["node"], event["launcher"])
        if event["code"] == -9 and _killed(history, event["t"]):
            continue
        if event["t"] < finished_at:
            yield f"launcher {who} ended with {event['code']} in the midst of the training: {last[who]}"
            continue
        codes[event["node"]] = event["code"]
        if event["code"] or not _SUCCEEDED.fullmatch("\n".join(last[who])):
            yield f"launcher {who} ended with {event['code']} and printed {last[who]}"
    nodes = history.all("game")[0]["nodes"]
    if missing := sorted(set(nodes) - set(codes)):
        yield f"launchers have not ended: {', '.join(missing)}"
    if not finish or {event["step"] for event in history.all("done")} != {finish[0]["step"]}:
        yield "the training has not come to its last step"
    if not history.all("reference"):
        yield "there is nothing to compare the last loss with"


# ------------------------------------------------------------------------------------------------ helpers


RULES: tuple[Rule, ...] = (
    one_roster,
    numbers_grow,
    ranks_tile,
    launchers_agree,
    one_world_at_a_time,
    no_worker_of_an_older_round,
    survivors_keep_their_processes,
    no_process_is_left_behind,
    steps_follow,
    nothing_saved_is_repeated,
    the_training_is_undisturbed,
    training_goes_on,
    all_time_is_accounted_for,
    restarts_are_charged_once,
    causes_agree,
    the_end_is_the_same_for_all,
)


def _grouped(events: Iterable[Event], key: str) -> dict[Any, list[Event]]:
    found: dict[Any, list[Event]] = defaultdict(list)
    for event in events:
        found[event[key]].append(event)
    return found


def _by_number(history: ChaosHistory) -> dict[int, list[CheckedRound]]:
    found: dict[int, list[CheckedRound]] = defaultdict(list)
    for each in history.rounds:
        found[each.number].append(each)
    return found


def _killed(history: ChaosHistory, at: float) -> bool:
    """Return whether launchers were being killed at that time."""
    return any(
        fault["kind"] in KILLING and fault["at"] <= at <= (healed_at or at) + 1.0
        for fault, healed_at, _ in history.faults()
    )


def _excused(history: ChaosHistory, at: float, kinds: re.Pattern[str] = UNHEARD) -> bool:
    """Return whether some node may have been unreachable at that time, because of a fault of these kinds."""
    return any(
        kinds.fullmatch(fault["kind"]) and fault["at"] <= at <= (healed_at or at) + EXCUSED_S
        for fault, healed_at, _ in history.faults()
    )


def _cut_off_after(history: ChaosHistory, at: float) -> bool:
    """Return whether the round that began then was the last one before a fault in which a node may not have learned the
    cause."""
    following = [fault for fault, _, whole_at in history.faults() if whole_at is None or whole_at > at]
    return bool(following) and any(UNHEARD.fullmatch(fault["kind"]) for fault in following[:2])


def _gaps(steps: Sequence[int]) -> str:
    pairs = itertools.pairwise(steps)
    return ", ".join(f"{before} and then {after}" for before, after in pairs if after != before + 1)
