"""The state machine of a job, and the store."""
