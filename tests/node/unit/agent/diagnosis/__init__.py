"""Tests of rdzv.node.agent.diagnosis."""
