"""Flowing rounds: local steps in which nobody waits for a contributor. See docs/internals/flowing_rounds.md.

A member computes and logs (`work.py`). Voters keep routes and logs (`ledger.py`). The leader releases microbatches
and drops the late ones (`pace.py`), and remembers who should get less work (`standings.py`, `route_losses.py`).
"""
