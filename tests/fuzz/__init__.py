"""The differential fuzzer: generated training loops under kills, against plain torch (README.md)."""
