"""What the owner of a machine lets a participant use: time, traffic, and a share of the processor or GPU."""
