"""`rdzvrun --wrap COMMAND`: where the command would start torch's or DeepSpeed's launcher, ours starts.

    wrapper ── command ── ... ── stand-in ── escort ── launcher

The stand-in (rdzv.bare.wrapped) is the process that wanted to start the other launcher. The processes above it may
forward neither signals nor exit codes, so each escort has a socket to the wrapper.

wrapper.py      the `rdzvrun` that the user has started: runs the command, and forwards signals
course.py       its decisions. Pure
others.py       finds what the command leaves in the background, and workers of another launcher
settings.py     checks its options, and holds what the escorts need of them
escort.py       starts one launcher, and connects it to the wrapper and the stand-in
translation.py  the launcher's command line, from the other launcher's options and ours. Pure
link.py         the socket between wrapper and escort
signals.py      signals as bytes on a descriptor
"""
