"""Averaging gradients between the replicas of a stage."""
