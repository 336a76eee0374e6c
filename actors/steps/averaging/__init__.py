"""Averaging gradients between the replicas of a stage.

One replica, the chunk's owner, makes the final sum of each chunk, so all get the same bits. The leader's order says how
many chunks each replica owns. At 32 bits, that does not change the result.

With 8, 4 or 2 bits, blocks of 64 values are rotated with new signs in each step, and rounded without bias:

- A block stays within one tensor or embedding row, so unused rows stay zero. A codec's sums stay exact.
- All replicas decode the same bytes to the same bits. Hashes, signed sums and a joiner's replay use those bytes.
- One replica rounds nothing. Two swap their parts, which rounds once. With more, a chunk's owner rounds the sum again,
  and a grid rounds once more for each level.

A grid has more than two dimensions from 170 replicas on. The replicas next to a missing slice report it first, so that
its sender is blamed.
"""
