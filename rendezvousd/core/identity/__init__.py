"""Which job a launcher belongs to, by its run id, its submission, its user and its script.

instances.py    whether a run id means the present job, an earlier one or a new one
founding.py     creates a job for its first node
restored.py     a live job replaces a predecessor that a restore of etcd has brought back
users.py        which users of the daemon's host own a job
programs.py     all members run one script with the same arguments
differences.py  warnings about members that may belong to different jobs
lookalikes.py   a hint for waiting jobs that may be meant as one
state.py        `Job.identity`
"""
