"""Watch running workers through shared memory and /proc: their progress, their phases, and where they hang."""
