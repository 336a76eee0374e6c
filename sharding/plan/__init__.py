"""Model presets and parameter counts, the partition of layers into stages, the learning rate; without torch."""
