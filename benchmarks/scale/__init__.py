"""`scripts/bench scale`: what the step protocol costs with up to a thousand participants."""
