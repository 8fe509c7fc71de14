"""The RendezvousHandler that torch's agent calls."""

from __future__ import annotations

import logging
import os
import sys
import weakref
from typing import TYPE_CHECKING

from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousGracefulExitError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousStateError,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.rendezvous.api import RendezvousStoreInfo

from rdzv.api import worker
from rdzv.net import credentials
from rdzv.net.arbiters import format_place
from rdzv.node.agent.model import Assignment, Ended
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.cli.rendezvous import NO_RUN_ID
from rdzv.node.hosting.moving import Meeting
from rdzv.node.processes.exits import describe_exit
from rdzv.torchrun.agent_store import AgentStore
from rdzv.torchrun.backend import BACKEND
from rdzv.torchrun.exits import failed, is_torchrun
from rdzv.torchrun.thread import Node, NodeFailed
from rdzv.torchrun.torch_internals import Budget, run_failures
from rendezvousd.common.model import Outcome

if TYPE_CHECKING:
    from rdzv.torchrun.driver import JobOver

log = logging.getLogger("rdzv.torchrun")

# The cause if a job ended because too few nodes joined in time.
TOO_FEW = "JOIN_TIMEOUT"


class Handler(RendezvousHandler):  # type: ignore[misc]  # torch is not typed here
    """The rendezvous of one node, while torch's agent runs."""

    def __init__(self, options: NodeOptions, meeting: Meeting | None) -> None:
        self._options = options
        self._node = Node(options, meeting)
        self._budget = Budget()
        self._closed = False
        self._start_unreported = False  # workers were started and not reported yet
        # An agent that ends by a signal does not call `shutdown`.
        self._at_end = weakref.finalize(self, self._node.leave, "its launcher ends")

    def get_backend(self) -> str:
        return BACKEND

    def get_run_id(self) -> str:
        """Return the run id. It changes before the first round if another command has the first one."""
        return self._node.run_id or self._options.run_id or NO_RUN_ID

    @property
    def use_agent_store(self) -> bool:
        """Return True: each round has its own store, so sharing is always safe."""
        return True

    def next_rendezvous(self) -> RendezvousInfo:
        """Wait for the next round. Raises torch's exceptions, with a text for users.

        The agent has stopped its workers, because it was asked to or because one of them failed.
        """
        from rdzv.torchrun.driver import JobOver

        if self._closed:
            raise RendezvousClosedError("this node has closed its rendezvous")
        charged = self._budget.look()
        try:
            seat, cause = self._node.next_assignment()
        except JobOver as over:
            raise _error(over) from None
        except NodeFailed as problem:
            raise RendezvousStateError(str(problem)) from problem
        except BaseException:
            self._node.leave("its launcher was interrupted")
            raise
        self._budget.settle(seat, cause, charged=charged)
        self._start_unreported = True
        self._set_worker_variables(seat)
        store = AgentStore(self._node, seat, self._options.role)
        where = RendezvousStoreInfo(seat.master_addr, seat.master_port)
        return RendezvousInfo(store, seat.group_rank, seat.group_size, where)

    def num_nodes_waiting(self) -> int:
        """Return 1 if the agent must stop its workers and join the next rendezvous, else 0."""
        if self._start_unreported:  # the agent only calls this while its workers run
            self._start_unreported = False
            self._node.started()
        return int(self._node.stop_requested)

    def is_closed(self) -> bool:
        return self._closed

    def set_closed(self) -> None:
        """Join no further round. The job continues without this node, because no node ends it for the others."""
        self._closed = True

    def shutdown(self) -> bool:
        """Leave the job. The agent's workers have stopped or ended."""
        self._closed = True
        self._node.leave(_why_it_ends())
        self._at_end.detach()
        return True

    def _set_worker_variables(self, seat: Assignment) -> None:
        """Set the variables that workers of rdzvrun have. Workers inherit this process's environment."""
        token_file = self._node.token_file(self.get_run_id())
        found = credentials.for_workers(self.get_run_id(), os.environ, token_file)
        for name in (credentials.TOKEN, credentials.TOKEN_FILE):
            os.environ.pop(name, None)
        os.environ.update(
            {
                **{name: found[name] for name in (credentials.TOKEN, credentials.TOKEN_FILE) if name in found},
                worker.ENDPOINT: format_place(self._options.place),
                worker.RUN_ID: self.get_run_id(),
                worker.JOB_UID: self._node.job_uid,
                worker.ROUND: str(seat.round),
                worker.ROUND_UID: seat.round_uid,
                worker.STORE_GENERATION: seat.store_generation,
            }
        )


def _error(over: JobOver) -> BaseException:
    """Return the exception that reports the end of this node to torch's agent."""
    text, how = str(over), over.over
    if isinstance(how, Ended) and how.outcome is Outcome.SUCCEEDED:
        return _leave_at_exit(f"{text}: this node was not needed")
    if isinstance(how, Ended) and how.cause is not None and how.cause.kind == TOO_FEW:
        return failed(RendezvousTimeoutError(text))
    return failed(RendezvousConnectionError(text) if how is None else RendezvousClosedError(text))


def _leave_at_exit(text: str) -> BaseException:
    """End the node with success, although it ran no workers.

    torch has RendezvousGracefulExitError for this, but torchrun then fails because the result is missing. So this exits
    the process if it is only a launcher. A program that launches from Python gets torch's exception.
    """
    if is_torchrun():
        log.info("rendezvousd: %s", text)
        return SystemExit(0)
    error: BaseException = RendezvousGracefulExitError(text)
    return error


def _why_it_ends() -> str:
    """Return why the agent ends. `shutdown` is called during the exception that ended it."""
    problem = sys.exc_info()[1]
    failures = getattr(problem, "failures", None) or run_failures()
    if isinstance(failures, dict) and failures:
        rank, failure = min(failures.items(), key=lambda item: item[1].timestamp)
        code = failure.exitcode
        return f"rank {rank} failed ({describe_exit(max(code, 0), max(-code, 0))}), and torchrun has given up"
    return "its workers have all ended" if problem is None else f"its launcher ends with {type(problem).__name__}"
