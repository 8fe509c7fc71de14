"""The actor that owns all jobs, and its parts. It gives the core its clock, and stores each change before it is sent.

actor.py        the main loop: applies events, stores the job, and replies
node_leases.py  the clock, and the table that heartbeats renew
losses.py       turns an expired lease into the event of a lost node
pulse.py        sums up the heartbeats of a job while a member is silent
timers.py       finds the jobs with a timer that is due
delivery.py     which node is sent what, and when
founder.py      finds the job of a reporting node, or founds one
waiting.py      nodes that wait for the end of another job with their run id
job_limit.py    the limit on the number of jobs
faults.py       jobs that are not served because of a bug or a damaged record
cordons.py      hosts that are kept out of all jobs
namespaces.py   ends the content of a store with its round or job
successors.py   which nodes start the next daemon
leader_gate.py  gives calls the engine while this daemon leads
history.py      the recorded events and times of all jobs
timeline.py     a job's step over time, for the page
job_log.py      the lines that the daemon logs about jobs
"""
