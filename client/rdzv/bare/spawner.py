"""The spawner: a small single-threaded process between the launcher and all processes that the launcher starts.

The launcher has threads and gRPC and must not fork, but this process may. It starts and stops workers and helpers, and
reaps everything below it. It cleans up when a process dies:

    the launcher dies          the socket closes: the spawner kills everything below it, then exits
    the spawner dies           its children die by their parent-death signal; the launcher, also a subreaper, kills
                               the rest
    a child loses its parent   the spawner adopts it, reaps it when it ends, and kills it at the next stop

Processes are started by fork and exec, or forked by the zygote if the request says `fork` and there is a zygote. A
process from the zygote is its grandchild, which the spawner adopts at once. So all processes are children of the
spawner and are treated alike. If the zygote dies before it is ready, waiting processes are started by exec.

The spawner is a fork of the keeper, which was started by path with these arguments: the descriptor of the socket, the
ignored and the blocked signals of the launcher at its start (comma separated), and its limit of open files. The working
directory and umask are inherited.

Messages from the launcher have a field `do`:

    zygote {argv, env, prepare, ...} + descriptors 0, 1, 2
                               `prepare` is sent to the zygote. The other fields are those of ZygotePlan
    read_source {hooks}        learn the imports from the script's source, if no worker has run
    fall_back {is_on}          do without learned imports, or use them again
    reopen {directory}         enter the working directory again, and start a new zygote
    start {id, kind: worker|helper, fork, argv, env, cpus, hooks} + descriptors, which become 0, 1, 2, ... of
                               the new process. For `hooks` see hooks.py, and for `outlived_by` WorkerCommand
    withdraw {}                cancel workers that still wait for the zygote
    stop {signal, grace_s, next_round, keep, spares}
                               stop workers and everything else except helpers. `keep` has the ids of workers that go
                               on, with everything that they have started. `spares`: so does the background
    release {}                 exit, and leave the background; see background.py
    skip_grace {}              end the grace of the current stop
    signal {id, signal}        signal one worker that runs its program, and none of its children
    pause {is_on}              halt the workers and everything that they have started, or let them go on
    end {id}                   kill one helper, which has nothing to save

Messages to the launcher have a field `is`: ready; started {id, pid}; failed {id, text}: it was never started; ended
{id, exit_code, signal, at}, `at` by CLOCK_MONOTONIC; leftovers {names, kill_s}; stopped {left}; zygote_ended {text,
missing, exit_code, signal}; slow {name, after_s, left_s}: workers wait for the import of a module; refused {name, text,
exit_code, signal}: the zygote skips this module. imports {id, at, seconds} and learning {state, not_preloaded}: see
WorkerImports and Learning in facts.py. forbidden {text} replaces ready, and is the last message. So is
released {names}.
"""

from __future__ import annotations

import os
import resource
import select
import signal
import time

from . import background, prctl, proc_tree
from .kill_tree import SWEEP_S, TICK_S, clear, dead_child, send
from .signal_state import IGNORING, Given
from .starting import StartRequest, start
from .warm.zygotes import Zygotes
from .wire import RELEASED, Channel, Gone, to_bytes

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from typing import NoReturn

    from .wire import Body

# If the next round waits for this node, leftovers of workers that ended by themselves are killed this long after the
# start of a stop. multiprocessing's resource_tracker needs milliseconds to end, a data loader some tenths of a second.
LEFTOVER_S = 2.0
# Report leftovers once if they are alive this long after all workers.
NAME_AFTER_S = 1.0
NAMES_MAX = 5
PASSES_MAX = 5  # over all processes; workers that go on may fork for ever
# A fork takes milliseconds. If a requested fork is missing this long after the grace, the zygote is stuck.
STUCK_S = 2.0
# The spawner has its own session, so it receives these only if they are sent to all processes of the node. For ECHO_S
# after that, the launcher's copy of the signal is not sent to the workers.
BROADCAST = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
ECHO_S = 5.0


class Process:
    """A process that was started here and is not reaped yet."""

    __slots__ = ("exec_fd", "ident", "is_worker", "order", "pid", "received")

    def __init__(self, order: StartRequest, pid: int, exec_fd: int = -1) -> None:
        self.ident = order.ident
        self.pid = pid
        self.order = order.body
        self.is_worker = order.is_worker
        self.exec_fd = exec_fd  # reports the result of the exec; -1 after that, or without an exec
        self.received: list[tuple[int, float]] = []  # signals to all processes, and when

    def signal_once(self, number: int) -> None:
        """Send a signal, unless the process has just received the same one. A drain holds a SIGTERM back for longer."""
        since = time.monotonic() - ECHO_S
        self.received = [it for it in self.received if it[1] >= since or it[0] == signal.SIGTERM]
        first = next((it for it in self.received if it[0] == number), None)
        if first is not None:
            self.received.remove(first)
        else:
            send(os.kill, self.pid, number)


class RunningStop:
    """A stop in progress: TERM to the workers, then to their leftovers, and KILL to all at one deadline."""

    def __init__(self, kill_at: float, leftovers_at: float, keep: set[int]) -> None:
        self.keep = keep
        self.spares = True  # the background
        self.kill_at = kill_at
        self.leftovers_at = leftovers_at  # when to kill leftovers of workers that ended by themselves
        self.had_workers = False  # a worker received the signal of this stop
        self.signalled: set[int] = set()  # leftovers that have received TERM
        self.name_at = float("inf")
        self.killed = False
        self.give_up_at = float("inf")


class Spawner:
    def __init__(self, channel: Channel, wakeup_fd: int, given: Given) -> None:
        self._channel = channel
        self._wakeup_fd = wakeup_fd
        self._given = given
        self._processes: dict[int, Process] = {}  # by pid
        self._groups: dict[int, bool] = {}  # of ended workers → whether they ended by themselves
        self._unsignalled: set[int] = set()  # those of them that got no signal, because their worker has succeeded
        self._commands: set[bytes] = set()  # see background.lives_on
        self._stop: RunningStop | None = None
        self._zygotes = Zygotes(self, given)

    def run(self) -> NoReturn:
        """Serve until the launcher is gone, which raises Gone."""
        self._channel.post({"is": "ready"})
        while True:
            readable = self._wait()
            if self._wakeup_fd in readable:
                self._note_signals(os.read(self._wakeup_fd, 4096))
            # Handle pending execs first, because later steps may start processes and reuse descriptor numbers.
            for process in [p for p in self._processes.values() if p.exec_fd in readable]:
                self._report_exec(process)
            self._zygotes.read_forks()
            self._reap()
            self._zygotes.receive(readable)
            if self._channel.fileno() in readable:
                for body, fds in self._channel.receive():
                    self._handle(body, fds)
            self._channel.flush()
            self._advance(time.monotonic())

    def _note_signals(self, numbers: bytes) -> None:
        for number in numbers:
            for process in self._workers() if number in BROADCAST else ():
                process.received.append((number, time.monotonic()))

    def _wait(self) -> set[int]:
        """Wait for the next event or deadline. Return the descriptors that can be read or have ended."""
        poll = select.poll()
        for channel in (self._channel, *self._zygotes.channels()):
            poll.register(channel, select.POLLIN | (select.POLLOUT if channel.pending else 0))
        poll.register(self._wakeup_fd, select.POLLIN)
        for process in self._processes.values():
            if process.exec_fd >= 0:
                poll.register(process.exec_fd, select.POLLIN)
        for start_fd in self._zygotes.descriptors():
            poll.register(start_fd, select.POLLIN)
        due = self._due(time.monotonic())
        return {fd for fd, _ in poll.poll(None if due is None else due * 1000)}

    def _due(self, now: float) -> float | None:
        """Return the seconds until `_advance` is due; None: nothing is planned."""
        instants = [self._zygotes.due_at()]
        if (stop := self._stop) is not None:
            instants.append(now + TICK_S if stop.killed else stop.kill_at)
            if not stop.killed and not self._stopped_workers():
                instants += [stop.leftovers_at, stop.name_at]
        first = min(instants, default=float("inf"))
        return None if first == float("inf") else max(0.0, first - now)

    # ------------------------------------------------------------------------------------------------ orders

    def _handle(self, body: Body, fds: list[int]) -> None:  # noqa: C901  one case for each message
        match body["do"]:
            case "start":
                self._start(StartRequest(body, fds))
            case "withdraw":
                self._zygotes.withdraw(lambda order: order.is_worker)
            case "stop":
                self._begin_stop(body["signal"], body["grace_s"], body["next_round"], set(body["keep"]), body["spares"])
            case "release":
                self._release()
            case "read_source":
                self._zygotes.read_source(body["hooks"])
            case "fall_back":
                self._zygotes.fall_back(is_on=body["is_on"])
            case "reopen":
                self._reopen(body["directory"])
            case "skip_grace":
                if self._stop is not None:
                    self._stop.kill_at = 0.0
            case "signal":
                self._signal(body["id"], body["signal"])
            case "pause":
                self._signal_all(signal.SIGSTOP if body["is_on"] else signal.SIGCONT)
            case "end":
                self._end(body["id"])
            case "zygote":
                self._zygotes.start(StartRequest({**body, "id": 0, "kind": "helper"}, fds))
            case unknown:
                raise ValueError(f"unknown request from the launcher: {unknown!r}")

    def _reopen(self, directory: str) -> None:
        try:
            os.chdir(to_bytes(directory))
        except OSError:
            return  # the workers will report it
        self._zygotes.renew()

    def _start(self, order: StartRequest) -> None:
        if order.body["fork"]:
            self._zygotes.take(order)
        else:
            self.execute(order)

    def execute(self, order: StartRequest) -> None:
        """Start the process by fork and exec."""
        try:
            pid, exec_fd = start(order, self._given if order.is_worker else IGNORING)
        except OSError as refused:
            self.fail(order, f"cannot fork: {refused.strerror}")
        else:
            self._processes[pid] = Process(order, pid, exec_fd)

    def fail(self, order: StartRequest, text: str) -> None:
        order.close()
        self._zygotes.worker_ended(order.ident)
        self._channel.post({"is": "failed", "id": order.ident, "text": text})

    def _report_exec(self, process: Process) -> None:
        """Report whether the exec of `process` succeeded. A process whose exec failed is forgotten."""
        text = os.read(process.exec_fd, 4096).decode("utf-8", "replace")
        os.close(process.exec_fd)
        process.exec_fd = -1
        if text:
            os.waitpid(process.pid, 0)  # it only has to exit
            del self._processes[process.pid]
            self._channel.post({"is": "failed", "id": process.ident, "text": text})
        else:
            self._channel.post({"is": "started", "id": process.ident, "pid": process.pid})

    def _begin_stop(self, number: int, grace_s: float, next_round: bool, keep: set[int], spares: bool) -> None:
        """Signal each worker, but not the processes that it started: it may need them to save its state."""
        now = time.monotonic()
        if self._stop is None:
            self._stop = RunningStop(now + grace_s, now + LEFTOVER_S if next_round else float("inf"), keep)
        else:
            self._stop.kill_at = min(self._stop.kill_at, now + grace_s)
            self._stop.keep &= keep
        self._stop.spares &= spares
        self._zygotes.withdraw(lambda order: order.is_worker)
        self._zygotes.begin_stop(self._stop.keep, next_round=next_round)
        for process in self._stopped_workers():
            self._stop.had_workers = True
            # Before its exec a process would lose the signal, and it has nothing to save.
            process.signal_once(number if process.exec_fd < 0 else signal.SIGKILL)
            # A stopped process cannot handle the signal.
            signal_group(process, signal.SIGKILL if number == signal.SIGKILL else signal.SIGCONT)

    def _release(self) -> NoReturn:
        """Exit, and leave the background. Helpers of libraries, which end a moment after their worker, get that time.
        Raises Gone if nothing is left."""
        name_at = time.monotonic() + NAME_AFTER_S
        while (left := self._background()) and time.monotonic() < name_at:
            time.sleep(TICK_S)
            self._reap()
        if not left:
            raise Gone
        for pid in set(proc_tree.children(os.getpid())) - set(left):
            if pid not in self._background() and send(os.kill, pid, signal.SIGKILL):
                os.waitpid(pid, 0)
        self._channel.post({"is": "released", "names": _names(left)})
        self._channel.flush()
        os._exit(RELEASED)

    def _background(self) -> list[int]:
        """Return the adopted processes that go on after a success."""
        own = {*self._processes, *self._zygotes.pids()}
        adopted = (pid for pid in proc_tree.children(os.getpid()) if pid not in own and _session(pid) not in own)
        return [pid for pid in adopted if background.lives_on(pid, self._commands)]

    def _signal_all(self, number: int) -> None:
        """Signal all that a stop would end, and then those that were forked meanwhile."""
        done: set[int] = set()
        for process in self._workers():
            signal_group(process, number)
        for _ in range(PASSES_MAX):
            found = set(proc_tree.descendants(os.getpid(), without=self._not_stopped())) - done
            if not found:
                return
            for pid in found:
                send(os.kill, pid, number)
            done |= found

    def _signal(self, ident: int, number: int) -> None:
        for process in self._workers():
            if process.ident == ident and process.exec_fd < 0:
                process.signal_once(number)

    def _end(self, ident: int) -> None:
        self._zygotes.withdraw(lambda order: order.ident == ident)
        for process in self._processes.values():
            if process.ident == ident:
                signal_group(process, signal.SIGKILL)

    def forked(self, order: StartRequest, pid: int) -> None:
        """Add a process that the zygote has forked."""
        order.close()
        process = self._processes[pid] = Process(order, pid)
        self._channel.post({"is": "started", "id": order.ident, "pid": pid})
        if order.withdrawn:  # it has nothing to save, so it needs no grace
            signal_group(process, signal.SIGKILL)

    def post(self, body: Body) -> None:
        """Send a message to the launcher."""
        self._channel.post(body)

    # ------------------------------------------------------------------------------------------------ deaths

    def _reap(self) -> None:
        """Reap all ended children, adopted ones included."""
        while (dead := dead_child()) is not None:
            if dead.si_pid not in self._processes:
                self._zygotes.read_forks()  # the zygote may have reported its pid just now
            process = self._processes.get(dead.si_pid)
            if process is not None:
                self._reap_process(process, dead)
            elif not self._zygotes.reap(dead.si_pid, _how(dead)):
                os.waitpid(dead.si_pid, 0)

    def _reap_process(self, process: Process, dead: os.waitid_result) -> None:
        if process.exec_fd >= 0:
            self._report_exec(process)
            if process.pid not in self._processes:
                return
        # The process group's number cannot be reused before its leader is reaped.
        outlived_by = process.order.get("outlived_by")
        if outlived_by and self._stop is None and not any(_how(dead).values()):
            self._unsignalled.add(process.pid)
            if outlived_by == "programs":
                self._commands.add(b"\0".join(map(to_bytes, process.order["argv"][1:])).rstrip(b"\0"))
        else:
            signal_group(process, signal.SIGTERM)
            signal_group(process, signal.SIGCONT)
        os.waitpid(process.pid, 0)
        del self._processes[process.pid]
        self._groups[process.pid] = self._stop is None
        how = {**_how(dead), "at": time.monotonic(), "start": self._zygotes.worker_ended(process.ident)}
        self._channel.post({"is": "ended", "id": process.ident, **how})

    # ------------------------------------------------------------------------------------------------ time

    def _advance(self, now: float) -> None:
        """Do everything that is due."""
        self._zygotes.advance(now, is_round=self._stop is None and bool(self._workers()))
        if self._stop is not None:
            self._advance_stop(self._stop, now)

    def _advance_stop(self, stop: RunningStop, now: float) -> None:
        """Continue a stop after its first signal. Send KILL when all workers have ended or the grace is over, until no
        process is left."""
        if not stop.killed:
            if now < stop.kill_at and (
                self._zygotes.has_pending_forks() or self._stopped_workers() or self._leftovers(stop, now)
            ):
                return
            stop.killed = True
            stop.give_up_at = now + SWEEP_S
            for process in self._stopped_workers():
                signal_group(process, signal.SIGKILL)
        left = self._strays()
        pending_forks = self._zygotes.has_pending_forks()
        if pending_forks and now > stop.give_up_at - SWEEP_S + STUCK_S:
            self._zygotes.kill()
        # A child that ended while /proc was read may have hidden others, so an empty result is not final.
        if (left or pending_forks or dead_child() is not None) and now < stop.give_up_at:
            for pid in left:
                send(os.kill, pid, signal.SIGKILL)
            return
        self._stop = None
        self._groups.clear()
        self._unsignalled.clear()
        self._channel.post({"is": "stopped", "left": len(left)})

    def _leftovers(self, stop: RunningStop, now: float) -> bool:
        """Handle leftovers after all workers have ended: send TERM, and KILL after their time. Return whether any is
        still allowed to run."""
        left = self._strays()
        if not left:
            return dead_child() is not None
        families = proc_tree.families()
        for pid in (*left, *(it for stray in left for it in proc_tree.descendants(stray, among=families))):
            if pid not in stop.signalled:
                stop.signalled.add(pid)
                if (
                    _group(pid) not in self._groups.keys() - self._unsignalled
                ):  # the others received it when their worker ended
                    send(os.kill, pid, signal.SIGTERM)
                    send(os.kill, pid, signal.SIGCONT)
        if now >= stop.leftovers_at:
            for pid in left:
                if not stop.had_workers or self._groups.get(_group(pid)):
                    send(os.kill, pid, signal.SIGKILL)
            stop.leftovers_at = now + TICK_S  # for the leftovers of leftovers
        if stop.name_at == float("inf") and not stop.signalled.isdisjoint(left):
            stop.name_at = now + NAME_AFTER_S
        elif now >= stop.name_at:
            stop.name_at = stop.kill_at
            self._channel.post({"is": "leftovers", "names": _names(left), "kill_s": stop.kill_at - now})
        return True

    def _strays(self) -> list[int]:
        """Return all children that a stop ends, adopted ones included. Deeper processes become children when their
        parents die."""
        # A fork of a zygote leaves the zygote's session after it has reported its pid. It may be adopted before.
        zygotes = set(self._zygotes.pids()) - {0}
        children = [pid for pid in proc_tree.children(os.getpid()) if _session(pid) not in zygotes]
        self._zygotes.read_forks()
        others = self._not_stopped()
        return [pid for pid in children if pid not in others]

    def _not_stopped(self) -> set[int]:
        """Return the children that a stop leaves alone: helpers, and workers that go on. An adopted process may belong
        to one of these workers, so then only those in the session of an ended worker are stopped."""
        keep = self._stop.keep if self._stop is not None else ()
        others = {pid for pid, it in self._processes.items() if not it.is_worker or it.ident in keep}
        others.update(self._zygotes.pids())
        if self._stop is not None and self._stop.spares:
            others.update(self._background())
        if keep:
            adopted = set(proc_tree.children(os.getpid())) - self._processes.keys()
            others.update(pid for pid in adopted if _session(pid) not in self._groups)
        return others

    def _stopped_workers(self) -> list[Process]:
        """Return the workers that the present stop ends."""
        keep = self._stop.keep if self._stop is not None else ()
        return [process for process in self._workers() if process.ident not in keep]

    def _workers(self) -> list[Process]:
        return [process for process in self._processes.values() if process.is_worker]


def _names(pids: list[int]) -> list[str]:
    names = [f"{proc_tree.name(pid)} (pid {pid})" for pid in pids[:NAMES_MAX]]
    return [*names, f"{len(pids) - NAMES_MAX} more"] if len(pids) > NAMES_MAX else names


def _how(dead: os.waitid_result) -> Body:
    exited = dead.si_code == os.CLD_EXITED
    return {"exit_code": dead.si_status if exited else 0, "signal": 0 if exited else dead.si_status}


def _group(pid: int) -> int:
    """Return the process group; 0: the process is gone."""
    try:
        return os.getpgid(pid)
    except ProcessLookupError:
        return 0


def _session(pid: int) -> int:
    """Return the session, which has the pid of the worker that the process comes from; 0: the process is gone."""
    try:
        return os.getsid(pid)
    except ProcessLookupError:
        return 0


def signal_group(process: Process, number: int) -> None:
    """Signal the process group of `process`. The group may not exist yet if the process has just started."""
    if not send(os.killpg, process.pid, number):
        send(os.kill, process.pid, number)


def main(channel: Channel, given: Given, nofile: int) -> NoReturn:
    """Run the spawner in a child of the keeper until the launcher is gone. `given`: signal settings for workers.
    `nofile`: their soft limit of open files."""
    keeper_pid = os.getppid()
    os.setsid()
    prctl.prctl(prctl.SET_CHILD_SUBREAPER, 1)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (nofile, hard))
    wakeup_fd, signal_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(signal_fd, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, *BROADCAST):
        signal.signal(number, lambda *_: None)
    try:
        Spawner(channel, wakeup_fd, given).run()
    except Gone:
        pass
    finally:
        clear()
        channel.close()
        if keeper_pid and os.getppid() == keeper_pid:
            os.kill(keeper_pid, signal.SIGCONT)  # a stopped keeper would never exit
    os._exit(0)
