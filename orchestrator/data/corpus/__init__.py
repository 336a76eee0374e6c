"""Sources of text: files, the Python standard library, Hugging Face datasets."""
