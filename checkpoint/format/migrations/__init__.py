"""What the readers of checkpoints still have to know of earlier formats."""
