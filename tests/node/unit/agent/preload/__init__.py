"""Tests of rdzv.node.agent.preload."""
