"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "fcaf13acb60676bc1f68618bf59580d4dd6a059f22c6ae92f05039c6fdd0aaf3"
