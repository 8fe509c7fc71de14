"""Tests of rdzv.node.agent.membership."""
