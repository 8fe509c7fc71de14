"""Tests of rendezvousd/core/scaling/."""
