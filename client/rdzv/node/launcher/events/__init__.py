"""What a launcher does about the events of its job: `--on-event` and `--bad-hosts-file`."""
