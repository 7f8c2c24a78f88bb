"""Checks that the groups read and compute what the stock job would."""
