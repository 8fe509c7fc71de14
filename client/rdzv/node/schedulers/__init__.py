"""What we know of schedulers and of `mpirun`: their variables and their commands.

scheduler.py    Scheduler: the record in which each module below names its variables
allocation.py   lists all schedulers, and answers questions about the job of any of them

slurm.py        Slurm, with `srun` and `scontrol`
kubernetes.py   Kubernetes, with JobSet
mpi.py          `mpirun` of Open MPI, and of MPICH and its relatives
lsf.py          IBM Spectrum LSF
pbs.py          PBS and Torque
flux.py         Flux
cobalt.py       Cobalt
oar.py          OAR
grid_engine.py  Grid Engine
skypilot.py     SkyPilot
aws_batch.py    AWS Batch
torchx.py       TorchX

To add a scheduler, write a module with its `SCHEDULER`, and add that to `ALL` in allocation.py.
"""
