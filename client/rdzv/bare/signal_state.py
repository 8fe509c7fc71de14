"""Signals that a node's own processes ignore, and the signal settings of workers.

A signal to every process of a node (a scheduler's warning, `systemctl kill`) is meant for the launcher, which passes it
on to the workers. The processes that serve the workers must survive it. They end by KILL, or when their socket closes.
"""

from __future__ import annotations

import signal

# All signals that end a process by default, except KILL, signals for the process's own errors, and real-time signals.
IGNORED = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGTERM,
    signal.SIGXCPU,
    signal.SIGVTALRM,
    signal.SIGPROF,
    signal.SIGIO,
    signal.SIGPWR,
)
# Python changes these from the default that a program expects.
OF_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


class Given:
    """The signal settings with which the launcher was started, and which workers get."""

    __slots__ = ("blocked", "ignored")

    def __init__(self, ignored: frozenset[int] = frozenset(), blocked: frozenset[int] = frozenset()) -> None:
        self.ignored = ignored
        self.blocked = blocked


# The helper processes ignore these signals from their first instruction on.
IGNORING = Given(frozenset(IGNORED))


def of_zygote(given: Given) -> Given:
    """Return the settings for the zygote. They equal those of workers, because forked processes must not differ, but
    with blocked signals. So a worker also receives a signal that arrives during its fork."""
    return Given(given.ignored - {signal.SIGCHLD}, frozenset(IGNORED))


def ignore_signals() -> None:
    """Ignore signals that are meant for the launcher. Restore SIGCHLD and the signal mask, because the end of a child
    must be noticed."""
    for number in IGNORED:
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def set_for_exec(given: Given) -> None:
    """Set the signal settings for a program that this process starts next with exec."""
    for number in (*IGNORED, *OF_PYTHON, signal.SIGCHLD):
        signal.signal(number, signal.SIG_IGN if number in given.ignored else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, given.blocked)


def set_for_worker(given: Given) -> None:
    """Set the signal settings in a worker that the zygote has forked."""
    if signal.SIGCHLD in given.ignored:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, given.blocked)
