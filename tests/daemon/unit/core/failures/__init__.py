"""Tests of rendezvousd/core/failures/."""
