"""Tests of rdzv.node.agent.console."""
