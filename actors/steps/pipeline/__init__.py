"""Microbatches through the stages: their messages, their origin, and the order of a stage's jobs."""
