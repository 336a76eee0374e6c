"""Averages with fewer than 32 bits a value, for slow links. Only a run with such `averaging.bits` imports this.

`blocks.py` rounds blocks of values, and `rounded_format.py` cuts a stage's vector into chunks of them. A large stage
uses the compiled `kernels.py`, or its GPU (`on_card.py`). `averaging_hooks.py` attaches all that.

With 8, 4 or 2 bits, blocks of 64 values are rotated with new signs in each step, and rounded without bias:

- A block stays within one tensor or embedding row, so unused rows stay zero. A codec's sums stay exact.
- All replicas decode the same bytes to the same bits. Hashes, signed sums and a joiner's replay use those bytes.
- One replica rounds nothing. Two swap their parts, which rounds once. With more, a chunk's owner rounds the sum again,
  and a grid rounds once more for each level.
"""

HOOK_MODULES = ("actors.rounding.averaging_hooks",)
