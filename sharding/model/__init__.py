"""The decoder as torch modules, one for each stage, and the loss."""
