"""Converts what the trainers and launchers of earlier releases stored to today's form. See ``lighthouse.migrations``."""
