"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "f160eee055b7247a57d9d51283ef78c6cfb848f493f670dddecf19ca9553f0a2"
