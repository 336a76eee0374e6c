"""Scheduled faults, injected into the processes and links of a real participant.

`hook.py` says where they reach it, `trigger.py` when one is due, and `inject.py` carries it out.
"""
