"""The trainings of this launcher's job in the catalogue: which it continues, claims, and removes at its end."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rdzv.compat.swallowed import suppress
from rdzv.net import arbiters
from rdzv.node.cli.command import working_directory
from rdzv.rescue.storage import keeping, recalling
from rdzv.rescue.storage.core import owner, retention
from rdzv.rescue.storage.core.entries import Answer
from rdzv.rescue.storage.core.owner import Listed, Owner, Seeker
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places import claims, disk, lineages, nearby
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.folder import Damaged, Folder
from rdzv.rescue.storage.places.lineages import Lineage
from rdzv.rescue.worker import job
from rdzv.rescue.worker.files import ended_launches
from rendezvousd.common.text import one_line, size_text
from rendezvousd.common.trainings import remember

if TYPE_CHECKING:
    from rdzv.node.cli.options import Options


def owner_of(options: Options) -> Owner:
    """Return the job of these options, whose uid is not known yet."""
    return Owner(
        chain=options.chain,
        relative_chain=options.relative_chain,
        lineage=options.lineage,
        run=options.rescue_run,
        command=options.rescue_command,
        rescue_dir=options.rescue_bucket or options.rescue_dir,
        named=options.rescue_from_bucket or key_of(options.rescue_from),
    )


def folders_of(options: Options) -> list[str]:
    """Return the folders that are the same in each submission of a command, the best one first."""
    meeting = options.arbiter.path if isinstance(options.arbiter, arbiters.Folder) else ""
    return [folder for folder in (options.rescue_dir, meeting, working_directory()) if folder]


class JobTrainings:
    """The methods from `adopt` on block."""

    def __init__(self, options: Options) -> None:
        self.seeker = Seeker(owner=owner_of(options), continues=options.continues, takes_latest=options.takes_latest)
        self.folders = folders_of(options)  # of the lineage's index
        self.used: frozenset[str] = frozenset()  # by this node's workers, in all rounds
        self.of_job: tuple[str, ...] = ()  # as the daemon lists them
        self._options = options
        self._named: tuple[str, ...] = ()  # those of `--rescue-from`
        self._has_doubt = False
        self._first_records: dict[str, dict[str, Any]] = {}  # of earlier jobs, as they were before this one
        self._rows: list[Listed] = []  # of the lineage, if the run id is new

    @property
    def lineage(self) -> Lineage:
        return Lineage(self.seeker.owner, self.folders)

    def follow(self, job_uid: str, trainings: tuple[str, ...]) -> None:
        self.of_job = trainings
        if job_uid != self.seeker.owner.job:
            self.seeker = replace(self.seeker, owner=replace(self.seeker.owner, job=job_uid))

    def known(self) -> list[str]:
        """Return the job's trainings, with those whose names the protocol cannot carry."""
        return [*sorted(self.used.union(self._named).difference(self.of_job)), *self.of_job]

    def describe(self) -> dict[str, Any]:
        """Return the fields of RESCUE_JOB that say whose steps the workers may take."""
        unread = self.folders if self._has_doubt and not self.used else []
        return asdict(self.seeker) | {"unread_index": unread}

    def end(self, *, has_succeeded: bool) -> JobEnd:
        """A training whose rescue was set aside and then continued is used too."""
        listed = self.known()
        replaced = [stem for stem in listed if any(own.startswith(f"{stem}{job.ASIDE}/") for own in self.used)]
        used = (*sorted(self.used), *replaced)
        return JobEnd(seeker=self.seeker, has_succeeded=has_succeeded, used=used, listed=tuple(listed), kept=self._kept)

    @property
    def _kept(self) -> tuple[str, ...]:
        return self._named if self._options.branches else ()

    def adopt(self, in_bucket: Answer[list[Listed]], say: Callable[[str], None]) -> None:
        """Take the trainings of `--rescue-from`. Raises OSError."""
        rows = in_bucket.value if self._options.rescue_from_bucket else None
        jobs = [(row.training, row.job) for row in rows or () if row.training]
        if named := self._options.rescue_from:
            jobs = list(recalling.of_named(named, say).items())
            if not jobs:
                say(f"{named}.json is not used: it is damaged, or in another user's folder")
        self._named = tuple(training for training, _ in jobs)
        self.seeker = replace(self.seeker, adopted=tuple(uid for _, uid in jobs))

    def recall(self, in_bucket: Answer[list[Listed]], say: Callable[[str], None]) -> tuple[str, ...]:
        """Return the trainings that the job continues. If a place does not answer, rank 0 will ask it again."""
        if not self.seeker.continues:
            return remember((), self._named)
        found = recalling.of_lineage(self.seeker, self.folders, in_bucket)
        self.seeker = replace(self.seeker, is_known_run=found.is_known_run)
        self._has_doubt = bool(found.doubts)
        self._rows = [] if found.is_known_run else recalling.with_claims(found.rows)
        for line in (*found.lines, *(doubt.line for doubt in found.doubts)):
            say(line)
        return remember((), [*found.trainings, *self._named])

    @property
    def watch_s(self) -> float:
        """The time from `recall` to `spare_living`. 0: that is not needed."""
        return owner.watch_s(self.seeker.owner.run, self._rows, time.time())

    def spare_living(self, in_bucket: Answer[list[Listed]], say: Callable[[str], None]) -> tuple[str, ...]:
        """Repeat `recall` without the runs that have shown life since."""
        rows = recalling.with_claims(recalling.of_lineage(self.seeker, self.folders, in_bucket).rows)
        self.seeker = replace(self.seeker, living=owner.living_runs(self.seeker.owner.run, self._rows, rows))
        return self.recall(in_bucket, say)

    def note_records(self, trainings: Iterable[str]) -> None:
        """Call this before a worker can take these trainings over."""
        self._first_records = {training: Folder(Path(training)).read() for training in trainings}

    def give_back(self, *, has_trained: bool) -> None:
        """Let the trainings that this job has only read belong to their own jobs again. Raises OSError."""
        for training in self.used.intersection(self._kept if has_trained else self._first_records):
            folder = Folder(Path(training))
            record = self._first_records.get(training, {})
            is_taken = record.get("job") != folder.read().get("job") == self.seeker.owner.job
            if is_taken and "identity" in record:
                folder.put(".json", record)
            elif is_taken and not record and self._options.rescue_bucket:  # that has the earlier one
                folder.file(".json").unlink(missing_ok=True)

    def unfinished(self, in_bucket: Iterable[str]) -> list[str]:
        """See `retention.unfinished`. Only the record on disk may show that a training has ended."""
        end = self.end(has_succeeded=True)
        found = Disk().trainings(end)
        if self.seeker.takes_latest and not self.used:  # only a job with a lineage is in the index
            for folder in nearby.trainings_near(Path(self._options.rescue_dir or working_directory())):
                with suppress(OSError, Damaged):
                    found += disk.described(folder, 0.0)
        ended = {key_of(training.key) for training in found if training.has_ended}
        return [*retention.unfinished(end, found), *(key for key in in_bucket if key not in ended)]

    def renew_claims(self, *, has_left: bool = False) -> None:
        """Show other jobs that this one lives. A training that it has only been given keeps the claim of its job."""
        sources = [training for training in self._kept if key_of(training) == self.seeker.owner.named]
        trainings = [training for training in self.known() if training not in sources]
        claim = claims.JobClaim(command=self.seeker.owner.command, trainings=trainings, has_left=has_left)
        for training in sorted(set(claim.trainings).difference(self._kept)):
            record = Folder(Path(training)).read()
            is_named = training in self._named
            if record and (training in self.used or is_named or record.get("job") == self.seeker.owner.job):
                claims.renew(Folder(Path(training)), claim)

    def sweep(self, *, has_succeeded: bool, say: Callable[[str], None]) -> None:
        """Remove from the folders what the job's end has made useless. Raises OSError."""
        wrapped = self._options.ended_launches
        spared = [stem for launch in ended_launches.read(wrapped) for stem in launch.trainings] if wrapped else []
        self.renew_claims(has_left=True)
        end = replace(self.end(has_succeeded=has_succeeded), spared=tuple(spared))
        swept = keeping.sweep(Disk(), end)
        for line in swept.lines:
            say(line)
        if swept.left_bytes:
            say(one_line(f"{Path(self.known()[-1]).parent} has {size_text(swept.left_bytes)} of rescues of other jobs"))
        if has_succeeded and wrapped:
            self._end_launch(swept.finished)
        elif has_succeeded:
            self._remove(swept.finished)

    @property
    def leaves_run_id(self) -> bool:
        """Whether a success must leave its run id in the lineage. A chain has its own mark."""
        return bool(self.seeker.owner.lineage and self.seeker.owner.run) and not self.seeker.takes_latest

    def _remove(self, finished: list[str]) -> None:
        """A node that cannot note the success must leave the note of another one."""
        index = self.lineage.files(finished, with_own=not self.leaves_run_id)
        if self.leaves_run_id:
            with suppress(OSError):
                self.lineage.note_success()
        for training in finished:
            Disk().remove(training)
        lineages.remove(index)

    def count_launch(self) -> None:
        """Under `--wrap`, a launch that has only looked counts too, but leaves nothing to remove."""
        if self._options.ended_launches:
            launch = ended_launches.EndedLaunch(command=self._options.rescue_command, trainings=[], files=[])
            ended_launches.add(self._options.ended_launches, launch)

    def _end_launch(self, finished: list[str]) -> None:
        """Another host has no wrapper, so it keeps only what the wrapper's host can remove."""
        files = [] if self.leaves_run_id else list(map(str, self.lineage.files(finished)))
        launch = ended_launches.EndedLaunch(command=self._options.rescue_command, trainings=finished, files=files)
        if self._options.ended_launches != os.devnull:
            ended_launches.add(self._options.ended_launches, launch)
        elif any(Folder(Path(training)).read().get("is_local") for training in finished):
            launch.remove()
