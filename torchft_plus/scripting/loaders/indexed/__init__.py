"""Reads map-style datasets from any batch on."""
