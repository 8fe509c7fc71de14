"""Receive the signals of a launcher: hurry its waits, report each signal to the agent, and pass it on to workers."""

from __future__ import annotations

import asyncio
import signal

from rdzv.bare import proc_tree
from rdzv.node import messages
from rdzv.node.agent import facts, orders
from rdzv.node.agent import messages as agent_messages
from rdzv.node.agent.membership.leaving import PASSED_ON
from rdzv.node.launcher import draining
from rdzv.node.launcher.context import NodeContext
from rdzv.node.launcher.parts import LauncherParts

# Under --wrap, a signal to all processes of the node arrives once directly, and again from each parent.
SAME_SIGNAL_S = 1.0
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


class LauncherSignals:
    """The signal handlers of one launcher."""

    def __init__(self, node: NodeContext, parts: LauncherParts) -> None:
        self._node, self._parts = node, parts
        self._loop = asyncio.get_running_loop()
        self._signalled_at: dict[int, float] = {}
        self.ignored: frozenset[int] = frozenset()  # at the start of this process. Workers inherit that

    def install(self) -> None:
        """Install the handlers. Call this before any process is started."""
        # the end of a child would go unnoticed if this were ignored or blocked
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        self.ignored = frozenset(n for n in SIGNALS if signal.getsignal(n) is signal.SIG_IGN)
        named = {signal.Signals[name] for name in self._node.options.signals_to_handle}
        drains = {signal.Signals[name] for name in self._node.options.drain_signals}
        for number in {*SIGNALS, *PASSED_ON, *named, *drains}:
            if number in drains or number != signal.SIGHUP or number not in self.ignored:  # as under nohup
                self._loop.add_signal_handler(number, self._signalled, number)

    def _signalled(self, number: signal.Signals) -> None:
        now, before = self._loop.time(), self._signalled_at.get(number)
        if self._node.options.replaces and before is not None and now < before + SAME_SIGNAL_S:
            return
        self._signalled_at[number] = now
        path = self._node.options.drain_file
        if number in SIGNALS:
            self._node.console.writer.hurry()
            if self._parts.workers is not None:
                self._parts.workers.stdio.hurry()
        if self._node.exit.done():
            follows_notice = number == signal.SIGTERM and before is None and self._node.agent().drain is not None
            if self._parts.workers is not None and number in SIGNALS and not follows_notice:
                self._parts.workers.rescues.hurry()
                self._parts.notifier.hurry()
            if number in SIGNALS:
                self._parts.hosted.hurry()  # the node has left, and only the daemon still runs
        elif path is not None and number == signal.SIGTERM and self._node.has_started():
            self._node.tasks.create_task(self._look_before_sigterm(path))
        else:
            self._apply_signal(number)

    async def _look_before_sigterm(self, path: str) -> None:
        """Apply the facts in their order: the file may have appeared since the last look."""
        if reason := await draining.file_reason(path):
            self._parts.drain(reason)
        self._apply_signal(signal.SIGTERM)

    def _apply_signal(self, number: signal.Signals) -> None:
        was_member = self._node.has_started() and self._node.agent().is_current and self._node.agent().leaving is None
        self._node.apply_soon(facts.Signalled(signal=int(number)))
        if not self._node.has_started() and self._parts.workers is not None and number in SIGNALS:
            self._parts.workers.rescues.hurry()
        hosts = self._parts.hosted.hosts and self._node.options.has_peers
        if hosts and was_member and self._node.agent().leaving is not None:
            self._node.inform(messages.host_leaves(str(self._parts.hosted.endpoints[0])))

    async def pass_on(self, order: orders.SignalWorkers) -> None:
        """Send a signal to the workers. Only those with a handler get SIGUSR1 or SIGUSR2, which would end the
        others. If none handles SIGUSR1, a trainer saves."""
        await asyncio.sleep(order.after_s)
        number, pids = order.signal, self._parts.watcher.own_pids()
        if number in PASSED_ON and signal.Signals(number).name not in self._node.options.signals_to_handle:
            pids = {local_rank: pid for local_rank, pid in pids.items() if proc_tree.catches(pid, number)}
            if not pids and number == signal.SIGUSR1 and not self._parts.saves.requests.obstacle:
                self._node.inform(f"{agent_messages.got(number)}: the trainer saves after this step, and goes on")
                self._parts.saves.requests.signalled()
                return
            if not pids:
                self._node.warn(
                    f"{agent_messages.got(number)}, which no worker handles; the job goes on (see --drain-signals)"
                )
                return
        for local_rank in pids:
            self._parts.supervisor.signal(number, local_rank)
        self._node.inform(f"{agent_messages.got(number)}: passed on to {len(pids)} workers")
