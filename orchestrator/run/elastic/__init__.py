"""Keeps a run training while the nodes of its Ray cluster come and go.

`recovery.py` and `growth.py` decide, without Ray or a clock. `supervisor.py` shows them the cluster, and acts.
"""
