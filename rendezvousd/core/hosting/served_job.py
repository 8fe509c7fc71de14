"""A daemon that a launcher hosts serves one job: that of the launcher (No leftover, Named job)."""

from __future__ import annotations

import hashlib
import shlex

from msgspec import Struct

from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.common.text_tags import OTHER_HOST
from rendezvousd.core.errors import BadRequest, NotServed
from rendezvousd.core.membership.command import Command, first_difference, is_same
from rendezvousd.core.membership.node import NodeReport

NO_RUN_ID = "--rdzv-id is missing: name this job, with the same name on all of its nodes"
OTHER_PORT = "choose another one (--master-port, --rdzv-endpoint)"
OTHER_USER = f"another user's job has this port; {OTHER_PORT}; to share one job, set the same RENDEZVOUSD_TOKEN"
NAMED = f"a job with a run id has this port; to join it, give its --rdzv-id; otherwise {OTHER_PORT}"
LEFTOVER = f"{OTHER_HOST}, so this node's job is over; to continue a job with another command, give it a --rdzv-id"


class Hosting(Struct, frozen=True, kw_only=True):
    """Which job a daemon serves, and for which node's launcher. A standing daemon has the defaults."""

    run_id: str = ""  # the only job that it serves; empty: all jobs
    node: str = ""  # name of the node whose launcher started it
    command: Command | None = None  # of that node; None: unknown
    moves: bool = False  # the daemon of another node can take over
    is_named: bool = False  # the user has given the run id

    @property
    def command_digest(self) -> str:
        """Return a digest of the script, the arguments and the directory of the hosting launcher, which is
        `host_command` in the protocol. Empty: the command is unknown."""
        return _digest(self.command)

    def is_leftover(self, earlier_digest: str, report: NodeReport) -> bool:
        """Return whether the node belongs to the job of an earlier command, and has to exit. `earlier_digest`: of the
        host of its last daemon; empty: it has had none, or its user has named the job. Raises NotServed if it has to
        stay away, but has workers that can still finish.

        Rule "No leftover": A node with a derived run id does not join a daemon whose host has another command than
        that of its last one. It exits, unless it trains in a round without that host.
        Why: After Ctrl-C and a new command, ranks of the old and the new one would train together.
        Checked in tests/daemon/unit/core/identity/test_command.py.
        """
        # A node with the host's own command is of the new job. It has reached the old daemon before that one ended.
        if not earlier_digest or self.command_digest in ("", earlier_digest, _digest(report.command)):
            return False
        group = report.worker_group
        if group is not None and group.assignment is not None:
            trains = group.phase is WorkerGroupPhase.RUNNING and not group.assignment.host_seat
            if trains or group.phase is WorkerGroupPhase.SUCCEEDED:
                raise NotServed(OTHER_HOST)
        return True

    def stays_with(self, report: NodeReport) -> bool:
        """Return whether the reporting node hosts this daemon, and no other node can replace it."""
        return report.name == self.node and (not self.moves or report.is_alone)

    def refusal(self, command: Command | None, *, gives_id: bool = True) -> str:
        """Return why a node with this command does not belong to the job of the host. Empty: it does."""
        if self.command is None or command is None:
            return ""
        is_of_scheduler = self.command.own_run_id.startswith(f"{self.run_id}-")
        if is_of_scheduler and not gives_id and command.script != self.command.script:
            return NAMED
        if command.own_run_id and not is_same(self.command, command):
            return (
                f"a job with another script or other arguments has this port; {OTHER_PORT}; "
                f"to run both as one job, give them the same --rdzv-id{self._how_to_end()}"
                f"{first_difference(command, self.command)}"
            )
        return ""

    def job_of(self, run_id: str) -> str:
        """Return the run id of the job that a node with this run id, which may be empty, belongs to. Raises BadRequest
        without any, and NotServed for another job than the only one.

        Rule "Named job": If the host's user has given a run id, a node must give it too. If the scheduler has, a node
        without one must run the same script.
        Why: A person who has copied only the endpoint would join the job, and receive its weights. A node that was
        started through ssh lacks the scheduler's variables.
        Checked in tests/daemon/unit/core/identity/test_users.py.
        """
        if not run_id and self.is_named:
            raise NotServed(NAMED)
        if not run_id and not self.run_id:
            raise BadRequest(NO_RUN_ID)
        if run_id and self.run_id and run_id != self.run_id:
            if self.moves:
                raise NotServed(f"another command runs as job {self.run_id!r}: give each one its own --rdzv-id")
            whose = f"node {self.node} hosts this daemon for" if self.node else "this daemon serves only"
            raise NotServed(f"{whose} job {self.run_id!r}: use another port for job {run_id!r}{self._how_to_end()}")
        return run_id or self.run_id

    def _how_to_end(self) -> str:
        return f"; to end that job, run on {self.node}: rdzvctl close {shlex.quote(self.run_id)}" if self.node else ""


def _digest(command: Command | None) -> str:
    if command is None:
        return ""
    text = f"{command.script} {command.arguments} {command.directory}"
    return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()


STANDING = Hosting()
