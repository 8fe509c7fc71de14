"""Tests of rendezvousd/core/membership/."""
