"""Run the command of `rdzvrun --wrap`, and connect its launchers to the shell."""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace

from rdzv.bare import proc_tree
from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.bare.wrapped import variables
from rdzv.node.cli.arguments import CommandLine, UsageError
from rdzv.node.wrap import link
from rdzv.node.wrap.course import Course, outcome, refusal
from rdzv.node.wrap.settings import ENDING, Settings, drain_signals, settings_of
from rdzv.node.wrap.signals import Signals, catches, exit_code

PATIENCE_S = 60.0  # a training without our launcher may run for days, so the warning must not wait for its end
_CAUSES = "Most tools start none for one process. A script must keep PYTHONPATH, and may only add to it"
NOT_YET = f"the command has started no launcher here yet, so rdzvrun's options have no effect on this host. {_CAUSES}"
NEVER = f"the command started no launcher here, so rdzvrun's options had no effect on this host. {_CAUSES}"


def wrap(line: CommandLine, environ: Mapping[str, str], warn: Callable[[str], None]) -> int:
    """Run the command, and return the exit code. Raises UsageError."""
    settings = settings_of(line, environ)
    signals = Signals([*settings.stop_signals, *settings.other_signals])
    with link.listen(settings.address) as listener:
        environ = variables.added(environ, asdict(settings))
        # Some schedulers send their warning to all processes of a node.
        ignored = drain_signals(line).difference(ENDING)
        command = _start((line.script, *line.script_args), environ, signals, ignored)
        signals.watch()
        return _Wrapper(settings, command, listener, signals).run(warn)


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
        self, settings: Settings, command: subprocess.Popen[bytes], listener: socket.socket, signals: Signals
    ) -> None:
        self._settings, self._command, self._listener, self._signals = settings, command, listener, signals
        self._course = Course()
        self._unknown: list[socket.socket] = []  # they have not sent the secret yet
        self._escorts: list[socket.socket] = []

    def run(self, warn: Callable[[str], None]) -> int:
        warns_at: float | None = time.monotonic() + PATIENCE_S
        while (code := outcome(self._course)) is None:
            left_s = None if warns_at is None else max(0.0, warns_at - time.monotonic())
            sockets = (self._listener, *self._unknown, *self._escorts)
            ready = select.select([self._signals.fileno(), *(it.fileno() for it in sockets)], [], [], left_s)[0]
            if not ready:
                warns_at = None
                if not self._course.has_launched:
                    warn(NOT_YET)
            if self._signals.fileno() in ready:
                self._signalled(*self._signals.read())
            for it in [it for it in sockets if it.fileno() in ready]:
                if it is self._listener:
                    self._unknown.append(it.accept()[0])
                elif it in self._unknown:
                    self._admit(it)
                else:
                    self._launcher_ended(it)
        if not self._course.has_launched:
            warn(NEVER)
        return code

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
        if self._course.stopped_by and not self._escorts:
            self._signal_command(signal.SIGTERM)  # the escort waits until now, so no script gets to its next line
        escort.close()

    def _signalled(self, number: int, is_from_key: bool) -> None:
        if number == signal.SIGCHLD:
            self._reap()
            return
        stops = number in self._settings.stop_signals
        if stops and not self._course.stopped_by:
            self._course = replace(self._course, stopped_by=number)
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
        """Reap all ended children. As process 1 of a container, this one also inherits orphans."""
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._command.pid:
                    self._command.returncode = exit_code(ended[1])
                    self._course = replace(self._course, command_code=self._command.returncode)
