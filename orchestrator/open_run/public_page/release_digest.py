"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "cd8c0b7f94049c9c67628eb6656a68f8fcd48dd127602136435e668835090d15"
