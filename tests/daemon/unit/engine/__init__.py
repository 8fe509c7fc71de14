"""Leases, the history and the timeline of a job."""
