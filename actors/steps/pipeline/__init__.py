"""Microbatches through the stages: their origin, and the worker of each stage."""
