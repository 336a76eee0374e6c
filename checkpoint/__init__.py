"""Checkpoints of a model that no process holds as a whole: write, commit, read, verify.

See docs/internals/checkpoints.md.
"""

from checkpoint.compat.moved import install

install()
