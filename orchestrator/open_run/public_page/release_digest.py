"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "3b74521bfb8886a9796bdc03c8bc30b2df74924a2549cb2871da04268dd943f1"
