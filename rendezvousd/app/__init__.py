"""The daemon as a process: its start, its end, and what runs beside the engine."""
