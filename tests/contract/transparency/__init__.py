"""Compares the calls that a script's objects receive under the launcher with those in the stock job."""
