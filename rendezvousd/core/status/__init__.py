"""What people see of a job.

explain.py      one line on what the job does or waits for
history.py      its events, and its present activity
goodput.py      how much of its time went into steps that were kept
avoidable.py    advice on blocking checkpoints and cold compiles
going_back.py   a round that begins at an earlier step than the job had reached
oddities.py     which nodes need a look
notifier.py     which launcher runs the command of `--on-event`
job_reports.py  which job leaves a report file, and which node writes it
state.py        `Job.status`
"""
