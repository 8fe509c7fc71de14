"""The rules for a daemon that a launcher hosts.

served_job.py  which one job it serves, and which nodes it refuses
hand_over.py   when it gives the lead to another node
"""
