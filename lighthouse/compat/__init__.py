"""Reads what earlier releases wrote (docs/events.md)."""
