"""The two kinds of round, `exact/` and `flowing/`.

Both implement `shared/kind.py`, and neither imports the other. Only `choice.py` asks which of them applies.
`stage_worker.py` and `replica_round.py` compute and average for both.
"""
