"""Gossip membership as a pure state machine: SWIM with Lifeguard and push-pull. See docs/membership.md."""
