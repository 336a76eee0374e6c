"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "457425747eb389f3facad66fedaee1c6d66c70d2c4b032de0b6d7de2b9ab3496"
