"""`scripts/bench nodes`: what a run loses when Ray nodes come and go, beside Ray Train."""
