"""`rdzvrun --self-test`: a job that checks the nodes and their network, and recovers from three kills."""
