"""What tokenizers still have to know of earlier releases."""
