"""Trainings for the differential test of --rescue, whose plans are in tests/support/e2e/rescue_plans.py."""
