"""The zygote, and other programs that run by path."""
