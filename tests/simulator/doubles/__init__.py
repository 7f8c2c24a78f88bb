"""Test doubles for the classes that hold tensors. tests/house/test_doubles.py checks each against the real class."""
