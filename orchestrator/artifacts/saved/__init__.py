"""The settings, tokenizer and base model that belong to a checkpoint. Resuming, exporting and serving need them."""
