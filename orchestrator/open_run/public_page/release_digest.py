"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "de3f526e28ff3410802ad2c1706280d8c253a156bffdaa4832109d56dccb91d7"
