"""Answers requests through the stages of a run."""
