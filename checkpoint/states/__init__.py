"""A stage's whole state as one file: on the local disk, and on its way between replicas."""
