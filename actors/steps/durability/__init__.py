"""Snapshots on the participant's disk, and checkpoints of the whole run."""
