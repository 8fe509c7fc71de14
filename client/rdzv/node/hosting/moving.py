"""Host the daemon of a job whose daemon moves: whenever it is this node's turn (connection/candidacy.py)."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from rdzv.compat.swallowed import suppress
from rdzv.net import credentials
from rdzv.net.arbiters import Arbiter, Folder
from rdzv.net.endpoints import Endpoint, is_loopback
from rdzv.net.resolver import Resolver
from rdzv.net.run_blocking import run_blocking, run_slow
from rdzv.node import messages
from rdzv.node.connection.candidacy import Candidate, Role, role
from rdzv.node.connection.leader_watch import LeaderWatch
from rdzv.node.hosting.host_rule import ALL_ADDRESSES, HostingError
from rdzv.node.hosting.hosting import START_S
from rdzv.node.hosting.own_daemon import NotServing, OwnDaemon, StartDaemon
from rendezvousd.common import folder_tree
from rendezvousd.common.hints import etcd_prefix
from rendezvousd.common.manual import page_path

SHORT_S = 10.0  # a daemon that ends sooner has failed to start
FAILURES_MAX = 3  # in a row, for a node that no daemon has served yet
PAUSE_MAX_S = 10.0
CHECK_S = 3.0  # between two checks of the folder


@dataclass(frozen=True, slots=True, kw_only=True)
class Meeting:
    """How a node takes part in a job whose daemon moves."""

    arbiter: Arbiter
    run_id: str
    node_name: str
    max_nodes: int
    ttl_s: float  # of a leader
    address: str  # at which other nodes reach this host
    may_host: bool
    certified_name: str = ""  # of this host, in the certificate of its daemon; empty: it has none
    ports: tuple[int, int] | None = None  # for its daemon; None: any
    tree_id: str = ""  # of the job's tree in a folder
    warnings: tuple[str, ...] = ()  # for users


def watch_leader(meeting: Meeting | None, on_later_round: Callable[[int], None]) -> LeaderWatch | None:
    """Return what follows the leader for this node. None: the daemon does not move."""
    if meeting is None:
        return None
    resolver = Resolver(meeting.arbiter, meeting.run_id)
    return LeaderWatch(resolver, meeting.node_name, meeting.max_nodes, on_later_round)


class MovingHost:
    """The `Host` that takes its turn as leader or successor. The node joins it like any other daemon."""

    hosts = False  # the job does not depend on this node

    def __init__(
        self,
        meeting: Meeting,
        watch: LeaderWatch,
        start: StartDaemon,
        *,
        log: Callable[[str], None],
        news: Callable[[str], None],
    ) -> None:
        self._meeting, self._watch = meeting, watch
        self._start, self._log, self._news = start, log, news
        self._node = Candidate(
            name=meeting.node_name, max_nodes=meeting.max_nodes, ttl_s=meeting.ttl_s, draw=random.random()
        )
        self._own: OwnDaemon | None = None
        self._role = Role.NONE
        self._started_at, self._quiet_until = 0.0, asyncio.get_running_loop().time() + START_S
        self._failures = 0
        self._leads = False
        self._changed, self._hurried = asyncio.Event(), asyncio.Event()
        self._running: asyncio.Task[object] | None = None
        watch.may_host, watch.on_sight = True, self._changed.set

    @property
    def may_start(self) -> bool:
        """Return whether the first daemon of the job may be about to start."""
        return not self._watch.sight.host and asyncio.get_running_loop().time() < self._quiet_until

    def served_by(self, node_name: str) -> None:
        """Do nothing, because the watch has this news too."""

    async def run(self) -> None:
        """Keep the daemon of this node in its role, until cancelled. Raises HostingError."""
        self._running = asyncio.current_task()
        checking = asyncio.ensure_future(self._check_folder())
        try:
            await self._follow_role()
        finally:
            checking.cancel()

    async def _check_folder(self) -> None:
        """Report that no takeover is possible while users can still repair it. The leader and its first successor
        check this."""
        meeting, reported = self._meeting, ""
        if not isinstance(meeting.arbiter, Folder) or not meeting.tree_id:
            return
        tree = folder_tree.tree_of(meeting.arbiter.path, meeting.run_id)

        def report(problem: str) -> None:
            nonlocal reported
            if problem != reported:
                self._news(
                    f"warning: no takeover is possible: {problem}" if problem else "a takeover is possible again"
                )
            reported = problem

        while True:
            await asyncio.sleep(CHECK_S)
            if self._role is not Role.NONE and self._watch.sight.away_since is None:
                try:
                    check = partial(folder_tree.check_takeover, tree, meeting.tree_id)
                    await run_slow(check, slow=partial(report, folder_tree.hangs(tree)))
                except OSError as error:
                    report(str(error))
                else:
                    report("")

    async def _follow_role(self) -> None:
        while True:
            self._changed.clear()
            try:
                await self._step()
            except NotServing as error:
                await self._failed(str(error))
            else:
                await self._changed.wait()

    async def _step(self) -> None:
        if (own := self._own) is not None and own.has_ended:
            self._let_go()
            if asyncio.get_running_loop().time() < self._started_at + SHORT_S:
                raise NotServing(own.last_line or "its daemon has ended")
            self._failures = 0
        sight = self._watch.sight
        wanted = role(self._node, sight, self._role)
        if sight.away_since is None:
            self._announce(leads=sight.host == self._node.name)
        if wanted is self._role:
            return
        if self._role is Role.RUNNING or wanted is Role.NONE:
            self._let_go()
        if wanted is not Role.NONE and self._own is None:
            self._started_at = asyncio.get_running_loop().time()
            self._own = OwnDaemon(self._start, (self._listen(),), self._options(), self._log, self._changed.set)
            await self._own.prepare()
        if wanted is Role.RUNNING and self._own is not None:
            self._watch.is_candidate = True
            await self._own.start()
        self._role = wanted

    def _announce(self, *, leads: bool) -> None:
        if leads and not self._leads:
            self._news("hosting the rendezvous here; another node takes over if this one is lost")
            if not credentials.is_given() and not is_loopback(self._meeting.address):
                self._news(messages.unprotected_host(page_path("clusters/tokens-and-tls.md")))
        self._leads = leads

    async def _failed(self, why: str) -> None:
        self._let_go()
        self._failures += 1
        arbiter, is_new = self._meeting.arbiter, not self._watch.sight.host
        if is_new and self._failures >= FAILURES_MAX:
            raise HostingError(f"cannot host the rendezvous at {arbiter}: {why}")
        if self._failures == FAILURES_MAX:
            self._news(f"cannot host the rendezvous at {arbiter}: {why}")
        if is_new and isinstance(arbiter, Folder):  # another job may just have removed the tree of an ended one
            tree = folder_tree.tree_of(arbiter.path, self._meeting.run_id)
            with suppress(OSError):
                await run_blocking(lambda: folder_tree.found(tree), within_s=PAUSE_MAX_S)
        await asyncio.sleep(min(self._failures - 1, PAUSE_MAX_S))

    def _let_go(self) -> None:
        if self._own is not None:
            self._own.let_go()
        self._own, self._role, self._watch.is_candidate = None, Role.NONE, False

    def _listen(self) -> Endpoint:
        meeting = self._meeting
        name = meeting.certified_name or meeting.address
        # other nodes may have another address for the name
        host = meeting.address if name == meeting.address or is_loopback(name) else ALL_ADDRESSES
        if meeting.ports is None:
            return Endpoint(host, 0)
        first, last = meeting.ports
        for port in range(last, first - 1, -1):
            with suppress(OSError), socket.create_server(("", port)):
                return Endpoint(host, port)
        raise NotServing(f"no port of master_port_range={first}-{last} is free")

    def _options(self) -> list[str]:
        meeting, arbiter = self._meeting, self._meeting.arbiter
        found = [f"--only-job={meeting.run_id}", f"--hosted-by={meeting.node_name}"]
        if meeting.certified_name:
            found.append(f"--advertise={Endpoint(meeting.certified_name, 0)}")
        if isinstance(arbiter, Folder):
            return [*found, "--backend=folder", f"--folder={arbiter.path}", f"--folder-ttl={meeting.ttl_s}"]
        found += ["--backend=etcd", f"--etcd-endpoints={','.join(map(str, arbiter.members))}"]
        found += [f"--etcd-prefix={etcd_prefix(arbiter.prefix, meeting.run_id)}", f"--leader-ttl={meeting.ttl_s:.0f}"]
        return [*found, *(f"--etcd-{key.replace('_', '-')}={value}" for key, value in arbiter.access.items())]

    async def end(self) -> None:
        if self._running is not None:
            self._running.cancel()
        if self._own is not None and self._watch.is_candidate:
            await self._own.end(self._hurried)
        self._let_go()

    def hurry(self) -> None:
        self._hurried.set()
