"""A month of failures, without the healthy hours between them. docs/rescue/costs.md has the results.

- The job has two nodes with one worker each, a spare and a head host. These are namespaces with private disks, and a
  new host replaces each lost one. A `--health-command` takes the place of the checks of GPUs.
- Each kind of fault in schedule.py comes at least once, and three faults overlap others. The rest are drawn by the
  counts in table 5 of https://arxiv.org/abs/2407.21783.
- torchrun meets the same faults at the same steps, with shared checkpoints that are five minutes apart. Its scheduler
  has no queue, and replaces a bad host at once, or a silent one after 30 s.
- A step that takes under twice the usual time is no pause. Our job never trains for ten minutes without a fault, so it
  saves each step.
- checks.py has the conditions under which the benchmark fails.
"""
