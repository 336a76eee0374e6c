"""The files of a checkpoint: names, indexes, receipts, the manifest."""
