"""Read the health of this host. `rdzv.agent.hardware` evaluates the readings, and `rdzv.agent.gate` acts on them."""
