"""What the last release consists of. Run as a program, `own_wheel.py` prints the value for a new one."""

RELEASE_DIGEST = "9306fb27802e9406b35df17f8476f07387c15ad5c6fae747e58bcbae572f975a"
