"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "722afe1b70051c19e150179c2fec6918b9eb853648f99240e4c0e8a6085f0a49"
