"""Places for files: fsspec stores, and the local disk."""
