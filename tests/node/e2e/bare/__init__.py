"""The zygote."""
