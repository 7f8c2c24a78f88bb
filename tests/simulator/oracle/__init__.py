"""Oracles that check the promises after every event. They see all state and are invisible to production code."""
