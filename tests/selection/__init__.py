"""Chooses the slow tests of a run of CI from git's history, so that nothing about them has to be recorded."""
