"""Keep the training work of a node's workers when they are stopped, and report what a restart has lost.

state.py        WorkState: this folder's part of Agent
checkpoints.py  the script's own checkpoints: a stop waits for a save, and a round must resume before it overwrites
save_watch.py   whether one worker is in the middle of a save
resumes.py      the texts about the checkpoint for --resume-args, and about ranks that disagree on one
busy.py         a stop waits for workers that are in a phase, or that hold the only state
going_back.py   a round begins at an earlier step than the job had reached
lost_steps.py   the same by the optimizers' counts, for a script that reports no steps
"""
