"""The console and the log files."""
