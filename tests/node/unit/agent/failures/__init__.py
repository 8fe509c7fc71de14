"""Tests of rdzv.node.agent.failures."""
