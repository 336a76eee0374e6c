"""Predicts the speed of a run before it starts, and finds a good layout for its participants: `tessera plan`."""
