"""Whether a run's checkpoints are sealed, and whether a stored one may be used.

An extension has the trustees and their keys. It is imported for the first sealed run or checkpoint. Without it, such a
run is refused, and never stored plain instead.
"""
