"""What the last release consists of. `scripts/release` writes the value."""

RELEASE_DIGEST = "26b425689a9ce3d813882cba9b538a9e713433b4633e9533f434c87fa0199a14"
