"""Averaging gradients between the replicas of a stage.

One replica, the chunk's owner, makes the final sum of each chunk, so all get the same bits. The leader's order says how
many chunks each replica owns. At 32 bits, that does not change the result.

With fewer bits, the extension `actors/rounding/` supplies the format of the chunks; see `formats.py`.

A grid has more than two dimensions from 170 replicas on. The replicas next to a missing slice report it first, so that
its sender is blamed.
"""
