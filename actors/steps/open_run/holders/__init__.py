"""What differs in an open run with `layout.holders`: spares on CPUs keep the state of each open stage current.

`custody.py` says who keeps a state and passes it on, `placement.py` who computes where, and `founder_moves.py` when the
founders' GPUs change their stages.
"""
