"""Which saved state one training continues, from the search for it until its restore."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from rdzv.rescue.observer import place_in_script
from rdzv.rescue.storage import migrations
from rdzv.rescue.storage.core.lengths import LENGTH
from rdzv.rescue.storage.core.recognition import Identity
from rdzv.rescue.storage.places.folder import HIDDEN, Folder
from rdzv.rescue.worker import branching, job, launcher_link, messages, own_errors, resuming, stepping_aside
from rdzv.rescue.worker.adapter import Description
from rdzv.rescue.worker.check.stale_steps import stale_value_in
from rdzv.rescue.worker.contract import Facts
from rdzv.rescue.worker.files.attachments import Attachments
from rdzv.rescue.worker.formats import side_files
from rdzv.rescue.worker.identity import fingerprints, loop_items
from rdzv.rescue.worker.process import sources
from rdzv.rescue.worker.restore import ResumedStep
from rdzv.rescue.worker.stores.slots import bringing
from rdzv.state import exchange
from rdzv.state.errors import Refused, reason
from rdzv.state.exchange import Exchange

OWN_ERROR = "its restore has failed by a bug of rendezvousd, and not of the script ({})"

_calls: Counter[str] = Counter()  # of this process, by the shapes of the model


class Resumption:
    """All ranks call `name` and `choose`, and then `end` after the restore, or `forget` in its place."""

    def __init__(self) -> None:
        self.chosen = resuming.Chosen(folder=None)
        self.folder = Folder(Path(HIDDEN, "none"))
        self.step: ResumedStep | None = None  # until it is restored
        self.source: branching.Source | None = None  # the same
        self.inherited_step: int | None = None  # from which it continues the unfinished training of another job
        self.is_seeded = False
        self.has_checkpoint = False  # the script has chosen or loaded one
        self.has_same_size = False  # it takes a saved step, and has the size of that
        self._may_be_set_aside = False
        self._number = 0  # of the step
        self._call = ""

    def name(self, description: Description, request: resuming.Request) -> None:
        """Take the fingerprints of the training, and add its names to the request. It makes no collective."""
        output = Path(os.path.abspath(description.output))
        shapes = fingerprints.shapes_of(description.model)
        kind = fingerprints.digest(shapes)
        _calls[kind] += 1
        self._call = f"{kind}-{_calls[kind]}"
        self._request = replace(
            request,
            output=output,
            home=Path(os.path.abspath(description.home or output)),
            old_name=migrations.next_name(output, fingerprints.digest((shapes, description.samples))),
            loaded_weights=description.loaded_weights,
        )
        if exchange.rank() == 0 and not launcher_link.is_probe():
            self._identity = _identity_of(description, kind)

    def choose(self, ranks: Exchange) -> None:
        """Let all ranks agree on a state, and report that."""
        request = self._request
        self.chosen, self.source = branching.agree(ranks, request, lambda: self._identity)
        self.folder = self.chosen.folder or self.folder
        self.is_seeded = bool(fingerprints.of_seed())
        self.step = self._step_of_choice()
        self._number = 0 if self.step is None else self.step.step
        self.has_same_size = self.step is not None and self.step.size == exchange.size()
        self._report(request.path)

    def attachments(self) -> Attachments:
        """Return those of the saved step. Raises Refused."""
        if (saved := self.step) is None:
            return Attachments()
        if not saved.has_attachments:
            index = self.chosen.record if self.source is None else self.source.record
            stem = saved.path.with_suffix("")
            brought = bringing.beside_shards.pop(str(stem), {})
            return side_files.read(stem, saved.size, brought, index or {})
        found = saved.row.attached() if saved.snapshot is None else saved.snapshot.attachments
        if found is None:
            raise Refused("its shard has lost its manifest")
        return Attachments(found, of_other_rank=exchange.rank() >= saved.size)

    def require(self, facts: Facts) -> None:
        """Return only if these facts let the training resume."""
        resumed = stepping_aside.Resumed(self.folder.stem, self._number, self._call, self.has_checkpoint)
        stepping_aside.require(facts, resumed)

    def doubt(self, text: str) -> None:
        """Step aside for this sentence. Only print it after a resize, or if the script's own checkpoint counts."""
        if self.has_same_size:
            self.require(Facts(difference=text))
        else:
            launcher_link.log_on_rank_0(text)

    def require_sound_checkpoint(self) -> None:
        """Return unless this new training begins at a checkpoint of one from which the job has stepped aside late."""
        is_new = len((self.chosen.record or {}).get("spans", ())) == 1
        if is_new and self.has_checkpoint and not self.folder.is_away:
            stepping_aside.refuse_checkpoint(self._call)

    @contextmanager
    def restoring(self, *, refuses: bool) -> Iterator[None]:
        """Raise RuntimeError if the saved step does not fit. `refuses`: the job exits with 2 instead."""
        path = self.folder.stem if self.step is None else self.step.path
        try:
            yield
        except Refused as why:
            if refuses:
                launcher_link.refuse(str(why))
            raise resuming.unfit(path, str(why), is_own=self._may_be_set_aside) from None
        except Exception as error:
            if not own_errors.is_own(error):
                raise
            raise resuming.unfit(path, OWN_ERROR.format(reason(error)), is_own=self._may_be_set_aside) from error

    def confirm(self) -> None:
        """The training takes the chosen state. The job keeps only the first cause of a round's lost steps."""
        if self.chosen.search is not None and self.chosen.search.shortfall:
            launcher_link.send(messages.NotResumed(self.chosen.search.shortfall))

    def end(self) -> None:
        """Let go of the saved step, whose memory the next ones need."""
        self.step = self.source = None
        self.chosen = replace(self.chosen, search=None)

    def forget(self) -> None:
        """The script's own checkpoint counts instead."""
        self.step = None
        self.has_same_size = False

    def _step_of_choice(self) -> ResumedStep | None:
        chosen = self.chosen
        if self.source is not None:
            return self.source.step
        if chosen.has_snapshot and chosen.search is not None and (snapshot := chosen.search.newest) is not None:
            return ResumedStep.in_snapshot(snapshot)
        return ResumedStep.in_file(self.folder.file(".pt")) if chosen.has_rescue else None

    def _report(self, asked: str | None) -> None:
        saved = self.step
        training = str(self.folder.stem)
        if saved is not None:
            launcher_link.send(messages.Continues(training, self.chosen.has_ended))
            if not saved.is_by_this_job and not self.chosen.has_ended:
                self.inherited_step = saved.step
            if not self.chosen.stale_value:  # the disk that had the doubts may be gone
                doubts = bringing.doubts_about(str(saved.path.with_suffix("")))
                self.chosen = replace(self.chosen, stale_value=stale_value_in(doubts, saved.step))
        # The launcher must not set aside the rescue that `--rescue-from` names.
        is_ours = saved is not None or self.chosen.checkpoint != asked
        is_named = job.present().adopted and (saved is None or not saved.is_by_this_job)
        self._may_be_set_aside = is_ours and not is_named
        if self._may_be_set_aside:
            launcher_link.send(messages.Resumes(training, saved is not None, self._number))


def _identity_of(description: Description, shapes: str) -> Identity:
    """Only rank 0 calls this."""
    model = description.model
    has_length = LENGTH in (*description.settings, *description.details)
    call = None if has_length and description.put_estimates is None else place_in_script(sources.line_of_training)
    return Identity(
        output=os.path.realpath(description.output),
        shapes=shapes,
        order=_calls[shapes],
        world_size=exchange.size(),
        settings=dict(description.settings),
        details={**description.details, **fingerprints.of_seed(), **fingerprints.of_data(description.data)},
        weights="" if description.has_loaded_end else fingerprints.of_weights(model.parameters()),
        first_elements="" if description.has_loaded_end else fingerprints.of_first_elements(model),
        layers=fingerprints.of_layers(model),
        script=fingerprints.of_script(),
        call="" if call is None else fingerprints.digest(call),
        items=loop_items.read(),
    )
