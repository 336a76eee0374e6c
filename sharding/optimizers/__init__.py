"""SGD, AdamW and Muon, with equal bits on all machines."""
