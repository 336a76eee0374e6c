"""The joint world with everything on: a seed draws the features of a hosted training, and its faults."""
