"""Worlds of the step protocol, with an exact model instead of a neural network."""
