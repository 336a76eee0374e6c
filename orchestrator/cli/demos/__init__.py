"""What shows Tessera on one machine: the quickstart, and a local Ray cluster for `scripts/with-ray`."""
