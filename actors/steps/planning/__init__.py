"""What a leader knows of a step and decides about it: reports, plans, averaging, the proposed commit."""
