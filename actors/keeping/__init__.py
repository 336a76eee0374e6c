"""Checkpoints on the members' own disks: which member keeps which file, and how it gets there."""
