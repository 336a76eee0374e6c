"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "ed8a836b48a97efe5db4ea536d98994bba4c2645ddf60ae31deb62c522e3690d"
