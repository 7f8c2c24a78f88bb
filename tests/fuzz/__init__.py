"""The differential fuzzer: training loops out of features, under kills, beside plain torch (docs/contributing.md)."""
