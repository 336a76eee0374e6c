"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "08ee0e74b3da664d0647e45ea5c730afcae15a45575670472a4d49a3e6cf8840"
