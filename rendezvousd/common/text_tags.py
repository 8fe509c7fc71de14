"""The beginnings of four texts, which the protocol has in place of fields.

Daemons and launchers of 0.13 pass these texts on and compare their beginnings, so they must never be reworded. No
other decision may depend on a sentence of ours. tests/daemon/sim/test_scrambled.py checks the daemon and the launcher.
"""

STEPPING_ASIDE = "--rescue steps aside: "  # `Recap.unfit` and `Verdict.why`, if they concern all trainings of the job
OTHER_HOST = "the host of the rendezvous now runs another command"  # why a hosted daemon does not serve a node
# Lines of `Assigned.notice` about nodes that may belong to different jobs. The job's last line repeats them.
OF_SUBMISSIONS = "this job has nodes of"
OF_COMMANDS = "not all nodes run the same script and arguments"
