"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "c51c959d0c8910e7e78c76abb9dc880962dc0fb25f388b56fb7d5b23ba4284be"
