"""Tests of rdzv.node.agent.rescue."""
