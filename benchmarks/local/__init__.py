"""Tensor, expert and context parallelism within a participant, beside outside references."""
