"""Current architectures in stages, beside the same models in transformers."""
