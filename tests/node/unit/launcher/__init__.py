"""What runs the orders of the agent, and watches the workers."""
