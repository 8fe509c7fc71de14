"""Host the daemon of a job on this node, if this node has to."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from rdzv.net import credentials
from rdzv.net.endpoints import is_loopback
from rdzv.node import messages
from rdzv.node.cli.command import Command
from rdzv.node.hosting.host_rule import ALL_ADDRESSES, HostingError, HostRule, find_host, may_have_moved
from rdzv.node.hosting.own_daemon import NotServing, OwnDaemon, StartDaemon
from rendezvousd.common.manual import page_path

SERVER_CERT = "RENDEZVOUSD_TLS_CERT"  # the daemon's --tls-cert
SERVER_KEY = "RENDEZVOUSD_TLS_KEY"
REFUSED_S = 1.0  # connections must be refused for this time, so that a daemon that is just being started wins
START_S = 5.0  # until it is clear whether this node hosts the daemon; a start takes 1 to 2 s
STALE_NAME_S = 40  # Kubernetes' name servers keep an answer for 30 s, and then a node has to connect
AGAIN_S = 0.5  # between two looks at a daemon that answers at the endpoint


def lacks_certificate(environ: Mapping[str, str] | None = None) -> bool:
    """Return whether this node has certificates for TLS, and a daemon that it hosts would have none."""
    environ = os.environ if environ is None else environ
    return credentials.has_certificates(environ) and not environ.get(SERVER_CERT)


@dataclass(frozen=True, slots=True, kw_only=True)
class HostPlan:
    """When this node hosts the daemon, and for which job."""

    rule: HostRule
    run_id: str  # empty: the daemon names the job after its endpoint, which a restarted host does too
    node_name: str
    is_named: bool = False  # the user has given the run id, so each node must give it
    expects_survivors: bool = True  # False: the user has lowered the longest wait before a first round
    command: Command | None = None  # None: unknown
    shares_port: bool = False  # scripts may expect the bootstrap store at the endpoint


class DaemonHost:
    """The `Host` that starts a daemon if none answers at the endpoint. The node joins it like any other daemon."""

    def __init__(
        self,
        plan: HostPlan,
        start: StartDaemon,
        *,
        log: Callable[[str], None],
        news: Callable[[str], None],
        serves: Callable[[], None],
    ) -> None:
        self._plan = plan
        self._start, self._log, self._news, self._serves = start, log, news, serves
        self._own: OwnDaemon | None = None
        self._running: asyncio.Task[Any] | None = None
        self._quiet_until = 0.0
        self._hurried = asyncio.Event()

    async def run(self) -> None:
        if lacks_certificate():
            return  # its own daemon would have no TLS
        self._running = asyncio.current_task()
        self._quiet_until = asyncio.get_running_loop().time() + START_S
        rule, failed = self._plan.rule, False
        while (listen := await find_host(rule, 0.0)) is not None:
            if listen:
                own = OwnDaemon(self._start, listen, self._options(), self._log)
                try:
                    await own.prepare()
                    if listen != await find_host(rule, REFUSED_S):
                        continue
                    await own.start()
                    self._own = own
                except NotServing as error:  # or another launcher on this host was faster
                    if failed:
                        raise HostingError(f"cannot host the rendezvous at {rule.endpoints[0]}: {error}") from None
                    failed = True
                    continue
                finally:
                    if self._own is not own:
                        own.let_go()
                # At all addresses: the endpoint may belong to a Service or a NAT in front of this host.
                is_ours = all(endpoint.host != ALL_ADDRESSES for endpoint in listen)
                self._news(messages.hosting(str(rule.endpoints[0]), is_ours=is_ours))
                if not credentials.is_given() and not all(is_loopback(endpoint.host) for endpoint in listen):
                    self._news(messages.unprotected_host(page_path("clusters/tokens-and-tls.md")))
                self._serves()
                await own.keep()
            self._quiet_until = 0.0
            # A daemon answers, and `served_by` ends this task. But the daemon of an earlier launcher of this node is
            # about to end, and this one has to replace it.
            await asyncio.sleep(AGAIN_S)
        self._quiet_until = 0.0

    def _options(self) -> list[str]:
        plan = self._plan
        found = [f"--only-job={plan.run_id or plan.rule.endpoints[0]}", f"--hosted-by={plan.node_name}"]
        if plan.is_named:
            found.append("--named-job")
        if plan.expects_survivors and may_have_moved(plan.rule.endpoints[0].host, os.environ):
            found.append(f"--first-round-delay={STALE_NAME_S}")
        if plan.command is not None:
            found.append(f"--host-command={json.dumps(asdict(plan.command))}")
        return [*found, "--share-port"] if plan.shares_port else found

    @property
    def may_start(self) -> bool:
        return asyncio.get_running_loop().time() < self._quiet_until

    @property
    def hosts(self) -> bool:
        return self._own is not None

    def served_by(self, node_name: str) -> None:
        """If another node serves this one, or a standing daemon does, never host one, and end the own daemon."""
        if node_name == self._plan.node_name:
            return
        if self._running is not None:
            self._running.cancel()
        if self._own is not None:
            self._own.let_go()
            self._own = None

    async def end(self) -> None:
        if self._running is not None:
            self._running.cancel()
        if self._own is not None:
            await self._own.end(self._hurried)

    def hurry(self) -> None:
        self._hurried.set()
