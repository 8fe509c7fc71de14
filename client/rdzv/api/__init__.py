"""What scripts call. They import these names from `rdzv`, whose docstring lists them.

worker.py      `round()`, and the variables of a worker
store.py       `Store`
current.py     `is_current()`
reporting.py   `progress()` and `phase()`
stopping.py    `should_stop()`, `on_stop()` and `leave()`
publishing.py  `publish()`
checkpoints/   `latest_checkpoint()`, and the observer of saves and loads
samples/       `StepSampler`
rescuing.py    `epochs()`, `batches()` and `rescue_point()`, which lead into rdzv.rescue
links/         a worker's sockets to the launcher
secondary.py   which errors follow from the failure of another worker
"""
