"""Checkpoints of a model that no process holds as a whole: write, commit, read, verify.

See docs/internals/checkpoints.md.

When a training run diverges, its parameters can stay finite, so a checkpoint is judged by its loss. It counts as
`diverged` if its loss exceeds 1.5 L + 1, where L is the lowest loss of older checkpoints with the same data. For a
pretrained model, the limit is 1.5 L + 4. The first step of a resumed run is judged likewise, except with
`consensus.liars`. An open run's checkpoints are not judged at all.
"""
