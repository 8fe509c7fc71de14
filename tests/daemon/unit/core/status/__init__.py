"""Tests of rendezvousd/core/status/."""
