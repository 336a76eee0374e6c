"""What the parts of the step protocol share: state, events, effects, timers."""
