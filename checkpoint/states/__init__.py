"""A stage's whole state as one file: on the own disk, and on its way between replicas."""
