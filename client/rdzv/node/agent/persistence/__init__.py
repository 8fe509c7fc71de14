"""What a node returns to a daemon that has lost its memory. The running round is rebuilt from membership's report.

state.py      Remembered: the node's copy of the job's state
copies.py     updates it from each reply, and chooses the parts to return
decisions.py  the decisions of operators in it
trainings.py  the list of the job's trainings in it
"""
