"""A story on the daemon's pure core: one job, nodes that follow the protocol, and a clock that the story moves."""

from __future__ import annotations

from rendezvousd.core.events import Event
from rendezvousd.core.machine import wakes_at
from rendezvousd.core.membership.node import NodeReport
from tests.daemon.transcripts.transcript import Transcript, desired_text, report_text
from tests.support.job_sim import FakeNode, JobSim


class CoreStory(JobSim):
    """A JobSim that writes down every message and every explanation."""

    def __init__(self, transcript: Transcript, nnodes: str, **more: object) -> None:
        super().__init__(nnodes, checker=None, **more)
        self._transcript = transcript
        self._began_at = self.now

    @property
    def _time(self) -> float:
        return self.now - self._began_at

    def happens(self, text: str) -> None:
        """Write what happens next."""
        self._transcript.directive(self._time, text)

    def deliver(self, reported: NodeReport) -> None:
        self._transcript.reported(self._time, reported.name, report_text(reported))
        super().deliver(reported)

    def send(self, node: FakeNode) -> None:
        text = desired_text(self.message(node), node.worker_group)
        self._transcript.desired(self._time, node.name, text)
        super().send(node)

    def apply(self, event: Event) -> None:
        known = self.job.diagnosis.alerts
        super().apply(event)
        for alert in self.job.diagnosis.alerts[len(known) :]:
            self._transcript.alerted(self._time, alert.text)
        self._transcript.explained(self._time, self.explanation)

    def wait(self, seconds: float) -> None:
        """Let time pass. Nodes act at the instants at which the job changes."""
        end_at = self.now + seconds
        while (at := wakes_at(self.job)) is not None and at <= end_at:
            super().wait(at - self.now)
            self.exchange()
        super().wait(end_at - self.now)

    def runs(self, *names: str) -> list[FakeNode]:
        """Begin with these nodes in round 1. The next thing happens a minute later."""
        with self._transcript.silence():
            nodes = self.run(*names)
        self._began_at = self.now
        self._transcript.directive(0.0, f"Nodes {', '.join(names[:-1])} and {names[-1]} run round 1.")
        self.wait(60)
        return nodes
