"""What is wrong with workers that still run, and the alerts that say so.

alerts.py           raises, keeps and ends the alerts of a job
vitals.py           gives a node's new measurements to the rules below
hang_checks.py      the hang check, which asks all nodes for stacks and may break the round
hang_culprit.py     which worker is the reason for a hang
culprit_excuses.py  whether workers only wait for one that is in a long phase
timeouts.py         which worker is the reason for the timeout of a collective
places.py           where each rank is, and which usual mistake that shows
quiet.py            workers that make no first step, or do not exit
stalls.py           a job in which nothing happens on any node
slow_ranks.py       ranks that stay slow, and their replacement
stragglers.py       the slowest worker at this moment, for the views of a job
descriptions.py     nodes whose versions or variables differ
ring.py             which members test their network path to each other
service_output.py   what the services of a round have done and printed
state.py            `Job.diagnosis`
"""
