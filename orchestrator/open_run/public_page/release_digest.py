"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "59051af57c1a67e94743757ce6d79003ca850febfb4f1200df51bda1c7b92858"
