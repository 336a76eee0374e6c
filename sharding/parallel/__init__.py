"""The local devices of a participant: their ranks, and layers that are split over them (tensor parallelism)."""
