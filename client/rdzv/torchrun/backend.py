"""The name of the backend."""

BACKEND = "rendezvousd"  # the entry point's name, and the value of --rdzv-backend
