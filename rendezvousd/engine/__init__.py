"""The actor that owns all jobs, and its parts."""
