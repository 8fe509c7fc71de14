"""The second half of `rdzvrun --self-test`: a job that recovers from three kills. rdzv.node.self_test has the first."""
