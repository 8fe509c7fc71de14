"""Read the health of this host. The agent's `hardware` evaluates the readings, and its `gate` acts on them."""
