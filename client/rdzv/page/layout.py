"""Where each value of a page is.

A worker may run another version of this package than its launcher. Add words, and never move one. A change of the
meaning of a word needs another VERSION, and the worker then reports nothing.
"""

from __future__ import annotations

import enum

PATH = "RENDEZVOUSD_PAGE"  # the variable that has the path of this worker's page
VERSION = 1
# Endings of the path, for the worker's stack and for the socket of its server. See rdzv.page.evidence.
STACK, SOCKET = ".stack", ".socket"
NEWS, GUARDED = ".news", ".guarded"  # the same, for its pipe and its list of checkpoints. See rdzv.page.saves
BYTES = 4096
NO_STEP = -1
STEPS = 20  # steps whose times are kept
OPTIMIZERS_MAX = 8  # whose own counts are followed
FIRST_STEPS = 3  # of each round; DDP and torch.compile still change their plans in the second one
LOOP_CALLS = 2  # a script that has called should_stop() this often calls it in a loop
WAITS = "waiting for the other workers"  # the name of the only phase that does no work
RESCUE = "rescue"  # the name of the phase in which workers write a rescue
CHECKPOINT = "checkpoint"  # the name of the phase in which the script saves
SAVE = -2  # as the limit of a phase: it has that of a save, also the first time
WITHDRAWN = -1  # as SAVE_AT: this node does not ask for the save, although other ranks may have agreed on it
PACED = -1  # as the limit of a phase: the worker reports progress in it, with the limit of a step


class Word(enum.IntEnum):
    """Index of a word. The launcher writes VERSION, EVIDENCE, LAUNCHER and those marked so; the worker the rest."""

    VERSION = 0
    CHANGED_AT = 1  # CLOCK_MONOTONIC at the last progress or change of phase (ns); 0: none yet
    STEP = 2  # the last finished step, or NO_STEP
    TIMED = 3  # number of steps with a time
    PHASE = 4  # counts the changes of the phase; odd: the worker is in a phase
    PHASE_LIMIT = 5  # time limit of the phase (ms); 0: none
    DONE = 6  # 1: the worker will report no more steps
    FIRST_STEP_AT = 12  # CLOCK_MONOTONIC at the first step of this round (ns); 0: none yet
    STAGE = 13  # a Stage
    BEGAN = 14  # the step after which the worker began this round, plus 1; 0: not known yet
    STATE = 15  # the step of its rdzv.State, plus 1; 0: it has made none in this round
    CHECKS = 16  # counts the places at which it could have left its round
    # The world sizes at which the worker can continue its training. 0: any.
    MULTIPLE_OF = 19
    DIVISOR_OF = 20
    REFUSES_SIZE = 21  # 1: not the present one
    UPDATES = 22  # of any optimizer, under --rescue
    FETCHES = 23  # batches that it has read to get back to the step at which it resumes
    # Sums of rdzv.page.own_time (ns).
    SAMPLED = 24
    OWN = 25
    DATA = 26
    # The last result of rdzv.rescue.worker.guards.speed_probe.
    PROBE = 27  # ns
    DEVICE = 28  # equal for devices of one model; odd: a GPU
    BAD_NUMBERS = 29  # a BadNumbers, which the launcher writes
    REFUSED = 30  # the last step whose update the job has refused, which the launcher writes; 0: none
    IS_RETRY = 31  # 1 from the launcher: this round tries that step again. The worker writes 0 when it is there
    # The launcher writes these two.
    STEP_MIN = 17  # a worker that begins after a smaller step fails
    PHASE_GATE = 18  # no phase begins before this instant of CLOCK_MONOTONIC (ns)
    EVIDENCE = 32  # 1: the launcher wants to know what the worker does if it hangs; see rdzv.page.evidence
    LAUNCHER = 33  # pid of the launcher
    PID = 34  # pid of the process that can say what it does; 0: none can
    # An agreed stop. The launcher writes GATE and STOP_AT. Calls of should_stop() are counted from 1.
    CALL = 7  # the newest call
    WAITS_AT = 8  # the last call that has waited for the launcher's answer
    GATE = 9  # no call with this number or a greater one returns without an answer; 0: all return at once
    STOP_AT = 10  # the call that returns True first; 0: none
    STOPPED = 11  # 1: a call has returned True
    HAS_HANDLER = 41  # 1: a SIGTERM would run the script's own handler at once
    WANTS_SIGTERM = 42  # 1: --rescue has saved the step of the stop, and that handler is next
    NO_FURTHER_STEP = 43  # 1 from the launcher: its deadline leaves no time for a step after the agreed one
    IN_FURTHER_STEP = 44  # 1: the worker makes that step, so STOPPED stands for no save
    COPY_TIME = 45  # of the last copy into a slot (ns)
    WRITE_TIME = 46  # of a snapshot to storage (ns); 0: unknown
    CHECKPOINT_STEP = 47  # of the last save by the script in this round, under --rescue
    SIGTERM = 40  # a Sigterm, which the launcher writes
    # The tally: see rdzv.page.tally. Times are in ns, and instants are those of CLOCK_MONOTONIC.
    TALLY_AT = 48  # when it began; 0: not yet
    MARK_AT = 49  # the last step or change of the phase
    MARK_SUM = 50  # the word that gets the time since then; 0: the next step does
    IN_STEPS = 51
    IN_PHASES = 52
    IN_RESCUES = 53
    IN_THIS_STEP = 54  # before the mark
    USUAL = 55  # the time of a step
    INTERVALS = 56  # between two reports of a step
    ADVANCED = 57  # the sum of the increases of the step's number
    FIRST_STEP = 58  # or NO_STEP
    LAST_STEP = 59
    IN_CHECKPOINTS = 60  # a part of IN_PHASES
    CHECKPOINTS = 61
    IS_IN_CHECKPOINT = 62
    COMPILED = 63  # by torch.compile, before the tally began
    SHARES_SNAPSHOTS = 120  # 1: they reach a shared folder or a bucket
    STEP_TIMES = 64  # the last STEPS times (ns), in a ring
    # See rdzv.page.motion. The launcher writes the first two.
    WATCHES_PAUSES = 96  # 1: the worker has the default limit for hangs
    PAUSE = 97  # the number of the pause that the worker must sample; 0: none
    THREAD = 98  # the kernel's id of the training thread; 0: none is followed
    SAMPLED_PAUSE = 99  # the pause that the next words are about
    NEW_PLACES = 100
    PLACE = 101  # a digest of the present line
    COMPILES = 102  # 1: it compiles between counted steps
    COLLECTIVES = 103  # grows with those of the script's process groups
    GROUP_TIMEOUT = 104  # the longest of those groups (s)
    UNSAVED_STEPS = 105  # that --rescue-interval has allowed after the step from which this round resumes
    MOVES = 106  # of the training thread from one place to another, in the sampled pause
    TOTAL = 107  # the number of all steps, as the script has reported it; 0: unknown
    RETURNED_AT = 108  # CLOCK_MONOTONIC when the script returned (ns); 0: it has not
    COUNT = 109  # of rdzv.page.counting
    WATCHES_COUNT = 110  # 1 from the launcher: the counted steps have a limit for hangs
    PRINTED_STEP = 111  # from the launcher: the last STEP that it has taken from the output, plus 1
    HAS_OPTIMIZER = 112  # 1: the script has made one
    MAY_REPORT = 113  # 1: the script has imported rdzv, so its first updates may be trials before its own reports
    HAS_OWN_HANDLER = 121  # 1: the script handles SIGTERM itself, and not only its framework
    HAS_NAN = 122  # 1: see rdzv.page.weights
    # See rdzv.page.saves. The launcher writes all but the first one.
    HAS_WRITTEN = 144  # 1: it has begun a save since its last counted step
    SAVING = 145  # 1: its training thread is in the middle of a save
    SAVE_GATE = 146  # 1: it begins no further file
    HOLD = 147  # 1: it pauses at the first step after a save
    RELEASED = 148  # it need not pause until this step, by `mark_of`
    GUARD = 149  # 1: it must not replace or delete the checkpoints in its list
    # A requested save; see rdzv.integrations.requested. The launcher writes the first four.
    REQUEST = 150  # its id
    SAVE_GATE_CALL = 151  # as GATE
    SAVE_AT = 152  # the call after which all ranks save, or WITHDRAWN; 0: not known yet
    KEEPS_SAVE = 153  # 1: no later save may remove that checkpoint
    CAN_SAVE = 154  # 1: a trainer runs whose checkpoints resume exactly
    SAVE_CALL = 155  # counts the steps at which it can save
    SAVE_WAITS_AT = 156  # as WAITS_AT
    SETTLED = 157  # the last request that it is done with
    SAVE_MS = 158  # that the trainer's last save has taken
    GATE_MARK = 159  # it begins no save of this step or a later one, by `mark_of`; 0: none
    OPTIMIZERS = 160  # the first of OPTIMIZERS_MAX groups of OptimizerWord
    # See rdzv.integrations.hooks.
    ELASTIC_NODES = 192  # from the launcher: the greatest size of the job; 0: its size is fixed
    BEGINS_AGAIN = 206  # 1: its trainer has neither resumed nor saved, so it can begin again with another batch
    HAS_QUOTIENT = 207  # 1 from the launcher: the script's arguments have ${N/world_size}


class OptimizerWord(enum.IntEnum):
    """Index of a word in the group of one optimizer. See rdzv.page.optimizers."""

    DIGEST = 0  # 0: its own count is not known
    BEGAN = 1  # its own count before this round, plus 1; 0: it was not read
    UPDATES = 2  # in this round
    SEEN = 3  # COUNT at the last of them


class Stage(enum.IntEnum):
    """How far a worker is in its round."""

    STEPS = 0
    STARTING = 1  # it has had phases, but no progress
    FIRST_STEPS = 2


class BadNumbers(enum.IntEnum):
    """What a worker under `--rescue` does about numbers that are wrong. See rdzv.rescue.worker.guards.non_finite."""

    NOTHING = 0  # its launcher would not understand its messages
    WARN = 1
    RETRY = 2


class Sigterm(enum.IntEnum):
    """What a worker without a handler does with a SIGTERM. See rdzv.page.sigterm."""

    DEFAULT = 0  # the launcher has no option for drains
    ASK = 1  # wait for another value
    GO_ON = 2  # the node is being drained
    END = 3  # the launcher stops this worker


# Texts begin with their length in bytes, as a word. They may be torn.
PHASE_NAME = 1024
PHASE_NAME_BYTES = 120
NOTE = 1664  # the launcher carries it to the next round; see rdzv.integrations.keeper
NOTE_BYTES = 376
FACTS = 2048  # lines of "name=value"
FACTS_BYTES = 1016
# The index at which a second set of words begins. It has only the times and the tally of rdzv.page.counting.
COUNTED = 384


def mark_of(words: memoryview[int]) -> int:
    """Return the steps of this round: those of the optimizers, or else those that the script has reported."""
    reported = words[Word.TIMED] + bool(words[Word.FIRST_STEP_AT])
    return words[COUNTED + Word.COUNT] or words[Word.UPDATES] or reported


def optimizer_words(words: memoryview[int], index: int) -> memoryview[int]:
    """Return the words of the optimizer that has made its first update after `index` others."""
    first = Word.OPTIMIZERS + index * len(OptimizerWord)
    return words[first : first + len(OptimizerWord)]
