"""All of `rdzvrun --rescue`: keep the last finished step, and resume from it. See docs/rescue/overview.md.

This folder is optional. The rest of rdzv imports it only inside functions, when an option or a call needs it.

node/        runs in rdzvrun: the memory for snapshots, their writes, and `--rehearse`
worker/      runs in a worker: follows a training, saves its steps, and resumes it
frameworks/  runs in a worker: what is particular to Transformers, Lightning, torchtitan, Accelerate and DeepSpeed
observer/    runs in a worker: finds what a training changes
storage/     for workers, rdzvrun and its mover: the catalogue of saved steps, and their places
saved/       runs in rdzvctl: lists, exports and removes saved steps
self_test/   the kills of `rdzvrun --self-test`
"""
