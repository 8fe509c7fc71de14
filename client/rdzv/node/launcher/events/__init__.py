"""What a launcher does about the events of its job: `--on-event` and `--bad-hosts-file`.

notifier.py    passes the events on to both
command.py     runs the command of `--on-event`
bad_hosts.py   keeps the job's bad hosts in the file
hosts_file.py  reads and changes that file
"""
