"""Sealed checkpoints: keys of trustees, shares of layer keys, encrypted blocks."""
