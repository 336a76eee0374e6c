"""Training data: `corpus` reads text, `tokens` encodes it, `samples` makes microbatches."""
