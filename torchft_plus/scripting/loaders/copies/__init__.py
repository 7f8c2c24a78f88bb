"""Copies of the script's loader for other virtual ranks, which follow the script's changes to its own."""
