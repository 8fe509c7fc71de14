"""`rdzvrun --rehearse`: prove that a rescued training is the same training. rdzv.rescue.worker.rehearsal records the
steps.

    round 1: N steps, a rescue, steps N+1 to N+3 are recorded, all workers are killed
    round 2: the script resumes, the same steps are recorded again, and one worker is killed inside the last one
    round 3: the script resumes from the store of the real job, and trains on to its first checkpoint or epoch
    later:   the same as rounds 1 and 2, after each of these, and after some unsaved steps as a healthy job has them

node.py        the launcher, which kills and releases its workers
bucket_trial.py  tries the keys of the real job's bucket
verdict.py     the texts, with a cure for each difference. Pure
"""
