"""Worlds of the step protocol whose first fault hits a chosen phase."""
