"""Tests of rdzv.node.ssh."""
