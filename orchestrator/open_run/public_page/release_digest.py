"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "c5b6f27f13d9f8c4fc4ebd6868f1fa177ad86c186ca143400b40b0d1fd8eb1d7"
