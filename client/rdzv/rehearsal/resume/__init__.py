"""`rdzvrun --rehearse-resume`: find out whether a script resumes from its own checkpoint.

    round 1: it trains to its first checkpoint, the next steps are recorded, and one worker is killed
    round 2: it resumes as the real job would, the same steps are recorded again, and the workers exit

node.py        the launcher
records.py     the plans and recordings
recorder.py    finds and records these steps in a worker
protection.py  ends a worker that would touch an earlier training
losses.py      what the resume loses, from the differences; pure
verdict.py     the texts, with a cure for each loss; pure
"""
