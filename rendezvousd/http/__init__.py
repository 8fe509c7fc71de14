"""The page, metrics and health checks over HTTP, if --http is given. Read-only.

server.py       routes, and the streams of the page
shown.py        what the page shows of a job, as JSON
rounds.py       the same for its rounds
login.py        tokens, and the login form
visitors.py     who may read the page of a daemon without tokens
metrics.py      Prometheus metrics
job_metrics.py  the series of single jobs
static/         the page itself, without a build step
"""
