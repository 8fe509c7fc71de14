"""`rdzvrun --rehearse`: prove that a rescued training is the same training. rdzv.rescue.rehearsal records the steps.

    round 1: N steps, a rescue, steps N+1 to N+3 are recorded, all workers are killed
    round 2: the script resumes, and the same steps are recorded again

node.py        the launcher, which kills and releases its workers, and exchanges findings with the other nodes
comparison.py  the first difference between the two records of a rank. Pure
verdict.py     the texts, with a cure for each difference. Pure
"""
