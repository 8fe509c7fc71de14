"""Tests of rendezvousd/core/rescue/."""
