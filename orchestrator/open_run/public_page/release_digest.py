"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "124c2f17b49736e5b8033c4d353a6365b43ad65f6f895a1f85bf3fcdb5d88197"
