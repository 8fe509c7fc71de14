"""The daemon as a process: its start, its end, and what runs beside the engine.

process.py          builds the parts, starts them and ends them
hosted.py           how long a daemon serves that a launcher hosts
service_manager.py  notifies systemd
garbage.py          when Python collects garbage
ended_jobs.py       the account and the report of an ended job
recording.py        the record that a hosted daemon leaves of its job
event_log.py        the file of `--event-log`
job_notices.py      which events need a person
event_command.py    runs the command of `--on-event`
traces.py           an OpenTelemetry trace of each recovery
"""
