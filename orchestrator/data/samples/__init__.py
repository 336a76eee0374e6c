"""Training and validation microbatches, as a pure function of corpus and settings."""
