"""The texts of `rdzvrun --help` and `rdzvrun --help-all` that belong to no single option."""

# The text of -h and --help, which fits two screens of 24 lines and 80 columns. It names the options of "most used".
SHORT_HELP = """\
usage: rdzvrun [options] script.py [arguments of the script]

Run a training script on this node as part of a PyTorch job, as torchrun does.

examples:
  # One node. After a failure, the script gets its newest checkpoint.
  rdzvrun --nproc-per-node=8 --max-restarts=3 --checkpoint-dir=out \\
          --resume-args='--resume {{}}' train.py

  # Two to four nodes that share a folder. Run this on each node.
  rdzvrun --nnodes=2:4 --nproc-per-node=8 --max-restarts=3 --rdzv-id=myjob \\
          --rdzv-endpoint=file:///shared/rendezvous train.py

most used:
  --nnodes N|MIN:MAX     number of nodes, or a range for an elastic job (1)
  --nproc-per-node N     workers on this node; auto: one for each GPU (1)
  --max-restarts N       worker failures that the whole job survives (0)
  --hosts HOST,...       start all nodes from here, through ssh
  --hang-timeout SECONDS restart the job after this long without progress
  --checkpoint-dir DIR   the folder into which the script saves
  --resume-args WORDS    added to the script's arguments if that folder has a
                         checkpoint, with its path in place of {{}}
  --rehearse-resume      try in minutes whether the script's resume works
  --rdzv-endpoint WHERE  HOST[:PORT] of the daemon or a node, or file:///FOLDER
  --rdzv-id ID           name of the job, the same on all nodes
  --wrap COMMAND ...     keep a launch command, such as accelerate launch
  -m, --module           run a module, like python -m
  --log-dir DIR          directory for log files of the workers

{exit_codes}

rdzvrun --help-all lists all options.
The manual is {manual}
"""

EXIT_CODES = """\
exit codes:
  0  the job succeeded
  2  an option or the script is wrong
 91  the infrastructure failed: run the job again
 92  do not run the job again
 93  the node was drained or stopped: run it again to continue
 94  gradients were not finite, also in a retry: do not run it again
 Otherwise, the code of the worker that failed first, or 128 + n for signal n."""

DESCRIPTION = """\
Run a training script on this node as part of a PyTorch job, as torchrun does.

examples:
  # One node.
  rdzvrun --max-restarts=3 --nproc-per-node=8 train.py

  # Two hosts and a spare, through ssh.
  rdzvrun --hosts=a,b,c --nnodes=2 --max-restarts=3 --nproc-per-node=8 train.py

  # Four nodes that share a folder. Run this on each node, and on any spares.
  rdzvrun --max-restarts=3 --nproc-per-node=8 --nnodes=4 \\
          --rdzv-id=myjob --rdzv-endpoint=file:///shared/rendezvous train.py

  # The same with `rendezvousd --secure` on the host "head", and its token.
  export RENDEZVOUSD_TOKEN_FILE=/path/to/token
  rdzvrun --max-restarts=3 --nproc-per-node=8 --nnodes=4 \\
          --rdzv-id=myjob --rdzv-endpoint=head train.py

  # Keep the launch command of another tool.
  rdzvrun --max-restarts=3 --wrap accelerate launch train.py

  # Spot nodes: after a failure, resume from an in-memory checkpoint.
  rdzvrun --rescue --max-restarts=3 --nproc-per-node=8 train.py
"""

EPILOG = """\
keys of --rdzv-conf (seconds, if not stated otherwise):
{keys}

{exit_codes}

Options may be written with underscores. PET_NAME sets the default of --name.
The manual is {manual}
"""
