"""Who resumes a training, and at which moment of a step its state is read.

loop/               our iterators `rdzv.epochs()` and `rdzv.batches()` resume, at the beginning of an iteration
script_checkpoint/  the script's own code resumes, from a file that `rdzv.rescue_point()` has written
trainer/            a framework's trainer resumes, with a replayed step; rdzv.integrations has the adapters
evaluations.py      reports the evaluations of a hand-written loop as phases
meeting.py          finds out whether all ranks have come to a place, without a collective

A driver may import all other parts of rdzv.rescue, and that for loops also the other two. No driver knows a
framework, except that a loop may train an engine of DeepSpeed.
"""
