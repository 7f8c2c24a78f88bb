"""Coordinates the groups outside the steps, through the Lighthouse's barrier service."""
