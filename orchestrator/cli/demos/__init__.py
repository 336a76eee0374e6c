"""What shows Tessera on one machine: `tessera quickstart`, `tessera open-demo`, and a Ray cluster for one job."""
