"""A shard's state on its way to and from disks: snapshots, checkpoints, and files for other replicas."""
