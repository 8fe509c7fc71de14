"""Tests of rendezvousd/core/diagnosis/."""
