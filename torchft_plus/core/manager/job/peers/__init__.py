"""Coordinates the groups outside the steps, through the Lighthouse's board."""
