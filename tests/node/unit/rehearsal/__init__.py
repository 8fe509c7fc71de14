"""The rehearsal of a script's own resume."""
