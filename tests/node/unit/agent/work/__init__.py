"""Tests of rdzv.node.agent.work."""
