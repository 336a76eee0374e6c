"""What all parts of the protocol share: their context, events, effects and hooks, and rules that several apply."""
