"""A benchmark of how far the order of sums moves a training with a lossy codec."""
