"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "9935ccf66f70e6e88d2966b5cbf4301e4e220cc11465f1c6e4b5a95c7b4979b3"
