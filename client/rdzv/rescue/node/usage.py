"""What the workers of this node have done with the saved steps of earlier jobs, and the last line about that."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from rdzv.node.agent.orders import Exit
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.worker import messages
from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.text import one_line

if TYPE_CHECKING:
    from rdzv.node.cli.options import Options


class Usage:
    """Follows the messages of the workers through all rounds."""

    def __init__(self, options: Options) -> None:
        self.has_trained = False  # a new step, and not only the end of a finished training again
        self.has_resumed = False
        self.has_seen_start = False  # the node had workers in the job's first round
        self.furthest = self._present = ""  # the last training with a step, unless it is a script's own checkpoint
        self._options = options
        self._named = options.rescue_from
        if options.rescue_from_bucket:
            self._named = f"{options.rescue_bucket}/{options.rescue_from_bucket}"
        self._is_in_named = False
        self._has_used_named = False
        self._is_repeating = False
        self._exported = ""
        self._has_advanced = False  # in the present training, also by a repeated step
        self._has_left_at_once = False

    @property
    def has_missed_end(self) -> bool:
        """Whether the script has not got to the end of a saved training, so even an ended one may be the only copy."""
        return self._has_left_at_once or (self.has_seen_start and not self._has_used_named)

    def note(self, message: messages.Message) -> None:
        self._note_training(message)
        self.has_resumed |= isinstance(message, messages.Continues | messages.Checked)
        match message:
            case messages.Uses() | messages.Continues():
                self._is_repeating = isinstance(message, messages.Continues) and message.has_ended
                self._has_advanced = self._has_left_at_once = False
                self._is_in_named = key_of(message.training) == key_of(self._named)
                self._has_used_named |= self._is_in_named
            case messages.Resumes() | messages.Checked():
                self._has_used_named |= self._is_in_named
            case messages.NotResumed() if self._is_in_named and not (self.has_trained or self._options.branches):
                self._has_used_named = False
            case messages.Advanced() | messages.Disarmed(has_given_up=True):
                self.has_trained |= not self._is_repeating
                self._has_advanced = True
            case messages.Interrupted():
                self._has_left_at_once = self._is_repeating and not self._has_advanced
            case messages.Exported():
                self._exported = message.path
            case _:
                pass

    def _note_training(self, message: messages.Message) -> None:
        if isinstance(message, messages.Uses):
            self._present = message.training if message.is_read_next else ""
        has_old_step = isinstance(message, messages.Continues) and not (message.has_ended or self._options.branches)
        if has_old_step or (isinstance(message, messages.Advanced) and not self._is_repeating):
            self.furthest = self._present

    def last_line(self, end: Exit) -> Exit:
        """Return the end of the job, with the export or with a named rescue that no training has used."""
        if self._exported and not end.code:
            return replace(end, text=f"{end.text}: the checkpoint is {one_line(self._exported)}")
        if not self._named or self._has_used_named or not self.has_seen_start or not end.is_outcome:
            return end
        unused = f"the rescue {one_line(self._named)} was not used"
        if end.code:
            return replace(end, text=f"{end.text}; {unused}")
        if self._options.rescue_export:
            return replace(end, code=USAGE, text=f"nothing is exported: the script has not trained, so {unused}")
        advice = "" if self.has_trained else "; `rdzvctl rescues export` writes its weights"
        return replace(end, text=f"{end.text}, but {unused}{advice}")
