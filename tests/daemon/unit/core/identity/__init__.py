"""Tests of rendezvousd/core/identity/."""
