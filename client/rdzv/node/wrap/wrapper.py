"""Run the command of `rdzvrun --wrap`, and connect its launchers to the shell."""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace

from rdzv.bare import proc_tree
from rdzv.bare.prctl import SET_CHILD_SUBREAPER, SET_PDEATHSIG, prctl
from rdzv.bare.proc_tree import catches
from rdzv.bare.wrapped import variables
from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.cli.confines import swallowed_sigterm
from rdzv.node.wrap import link, others
from rdzv.node.wrap.course import WrapProgress, after_stop, outcome, refusal
from rdzv.node.wrap.settings import ENDING, WrapSettings, drain_signals, settings_of
from rdzv.node.wrap.signals import Signals, exit_code
from rendezvousd.common.memory_file import memory_file

PATIENCE_S = 60.0  # a training without our launcher may run for days, so the warning must not wait for its end
LINGER_S = 1.0  # for a helper that ends with the command, such as tee
LOOK_S = 0.5  # between two searches for another launcher's workers, while none of ours runs
_CAUSES = "Most tools start none for one process. A script must keep PYTHONPATH, and may only add to it"
NOT_YET = f"rdzvrun has found no launcher to replace yet, so its options have no effect on this host. {_CAUSES}"
NEVER = f"rdzvrun found no launcher to replace, so its options had no effect on this host. {_CAUSES}"
FOREIGN = "another launcher has started workers, and rdzvrun's options have no effect on them"
LOST_PATH = f"{FOREIGN}: the command has overwritten PYTHONPATH. Add to it instead, as in PYTHONPATH=src:$PYTHONPATH"


def wrap(
    line: CommandLine, environ: Mapping[str, str], warn: Callable[[str], None], end_launches: Callable[[str, int], None]
) -> int:
    """Run the command, and return the exit code. Raises UsageError.

    If launches have left rescues, `end_launches` gets the path of their list and the exit code.
    """
    ended = f"/proc/{os.getpid()}/fd/{memory_file('rdzv-launches')}"
    settings = replace(settings_of(line, environ), ended_launches=ended)
    if text := swallowed_sigterm():
        warn(text)
    signals = Signals([*settings.stop_signals, *settings.other_signals])
    with link.listen(settings.address) as listener:
        environ = variables.added(environ, asdict(settings))
        # Some schedulers send their warning to all processes of a node.
        ignored = drain_signals(line).difference(ENDING)
        prctl(SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
        command = _start((line.script, *line.script_args), environ, signals, ignored)
        signals.watch()
        code = _Wrapper(settings, command, listener, signals).run(warn)
    if os.path.getsize(ended):
        end_launches(ended, code)
    return code


def _start(
    argv: Sequence[str], environ: Mapping[str, str], signals: Signals, ignored: Collection[int]
) -> subprocess.Popen[bytes]:
    def prepare() -> None:
        prctl(SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)
        signals.unblock()

    try:
        return subprocess.Popen(argv, env=environ, close_fds=False, preexec_fn=prepare)
    except OSError as error:
        raise UsageError(f"--wrap {argv[0]}: {error.strerror}; if it is a script, check its #! line") from None


class _Wrapper:
    def __init__(
        self, settings: WrapSettings, command: subprocess.Popen[bytes], listener: socket.socket, signals: Signals
    ) -> None:
        self._settings, self._command, self._listener, self._signals = settings, command, listener, signals
        self._course = WrapProgress(rehearses=not {"rehearse", "rehearse_resume"}.isdisjoint(settings.options))
        self._unknown: list[socket.socket] = []  # they have not sent the secret yet
        self._escorts: list[socket.socket] = []
        self._helpers: set[int] = set()  # they have run beside a launcher that ended before the command did
        self._warns_at, self._has_foreign = time.monotonic() + PATIENCE_S, False

    def run(self, warn: Callable[[str], None]) -> int:
        while (code := outcome(self._course)) is None or self._launches_late(warn):
            if not self._serve(None if self._escorts else LOOK_S):
                self._look(warn)
        code = outcome(self._course) or code
        if not self._course.has_launched and not self._has_foreign:
            warn(NEVER)
        if left := others.children():
            warn(f"the command has left {others.named(left)} running. A launch from there fails from now on")
        return code

    def _serve(self, within_s: float | None) -> bool:
        """Handle the next signal or message. Return False if none has come."""
        sockets = (self._listener, *self._unknown, *self._escorts)
        ready = select.select([self._signals.fileno(), *(it.fileno() for it in sockets)], [], [], within_s)[0]
        if self._signals.fileno() in ready:
            self._signalled(*self._signals.read())
        for it in [it for it in sockets if it.fileno() in ready]:
            if it is self._listener:
                self._unknown.append(it.accept()[0])
            elif it in self._unknown:
                self._admit(it)
            else:
                self._launcher_ended(it)
        return bool(ready)

    def _look(self, warn: Callable[[str], None]) -> None:
        """Warn once if a training may run without our launcher."""
        if self._has_foreign:
            return
        if (environ := others.foreign_worker()) is not None:
            self._has_foreign = True
            warn(FOREIGN if variables.SITE in environ.get("PYTHONPATH", "").split(os.pathsep) else LOST_PATH)
        elif time.monotonic() >= self._warns_at and not self._course.has_launched:
            self._warns_at = math.inf
            warn(NOT_YET)

    def _launches_late(self, warn: Callable[[str], None]) -> bool:
        """The command has ended. Return whether its processes in the background start a launcher, as after
        `torchrun ... &`. A helper may run for ever, so the wait has a limit."""
        began_at, has_warned, has_signalled = time.monotonic(), False, False
        while not self._escorts and (left := others.children()):
            waited_s = time.monotonic() - began_at
            if self._course.stopped_by and not has_signalled:
                began_at, has_signalled = time.monotonic(), True
                self._signal_command(signal.SIGTERM)  # the background ignores Ctrl-C
            elif waited_s >= (LINGER_S if self._course.stopped_by or left <= self._helpers else PATIENCE_S):
                break
            elif waited_s >= LINGER_S and not has_warned:
                has_warned = True
                warn(f"the command has ended; waiting up to {PATIENCE_S:.0f} s for a launch by {others.named(left)}")
            if not self._serve(LOOK_S):
                self._look(warn)
        return bool(self._escorts)

    def _admit(self, escort: socket.socket) -> None:
        self._unknown.remove(escort)
        if link.receive(escort) != self._settings.secret:
            escort.close()
        elif (refused := refusal(self._course, self._settings.options)) is not None:
            code, reason = refused
            link.send(escort, f"{code} {reason}")
            escort.close()
            self._course = replace(self._course, refused_code=code)
        else:
            link.send(escort, 0)
            self._escorts.append(escort)
            self._course = replace(self._course, running=len(self._escorts))

    def _launcher_ended(self, escort: socket.socket) -> None:
        code = int(link.receive(escort) or 128 + signal.SIGKILL)  # a launcher is killed with its escort
        self._escorts.remove(escort)
        self._course = replace(self._course, running=len(self._escorts), last_code=code)
        if self._course.command_code is None:
            self._helpers = set(proc_tree.descendants(os.getpid()))
        if (self._course.stopped_by or self._course.rehearses) and not self._escorts:
            self._signal_command(signal.SIGTERM)  # the escort waits until now, so no script gets to its next line
        escort.close()

    def _signalled(self, number: int, is_from_key: bool) -> None:
        if number == signal.SIGCHLD:
            self._reap()
            return
        stops = number in self._settings.stop_signals
        if stops and not self._course.stopped_by:
            self._course = after_stop(self._course, number)
        if not stops and number not in self._settings.named_signals and catches(self._command.pid, number):
            self._send(number, ())  # a script has a trap for it, for example to requeue its job
        elif self._escorts:  # their parents stay, so that the launchers can end in order
            for escort in self._escorts:
                link.send(escort, number)
        elif not stops:
            self._send(number, ())
        elif not is_from_key:
            # The command ignores the signals of a drain, and SIGINT in a background job.
            is_heeded = number in ENDING and signal.getsignal(number) is not signal.SIG_IGN
            self._signal_command(number if is_heeded else signal.SIGTERM)

    def _signal_command(self, number: int) -> None:
        """Signal all processes of the command. Parents come first, or they would continue after their child's end."""
        self._send(number, proc_tree.descendants(os.getpid())[::-1])

    def _send(self, number: int, others: Sequence[int]) -> None:
        """Signal the command's first process, and then these."""
        first = [self._command.pid] if self._course.command_code is None else []
        for pid in dict.fromkeys([*first, *others]):
            with contextlib.suppress(OSError):
                os.kill(pid, number)

    def _reap(self) -> None:
        """Reap all ended children. This process also inherits orphans."""
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._command.pid:
                    self._command.returncode = exit_code(ended[1])
                    self._course = replace(self._course, command_code=self._command.returncode)
