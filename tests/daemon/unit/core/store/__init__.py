"""Tests of rendezvousd/core/store/."""
