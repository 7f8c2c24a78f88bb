"""Fault tolerance inside torchtitan's trainer, for every supported version.

A group that finds others training skips the checkpoint load, the initial digest and, unless the model or trainer is a
custom class, random initialization.
"""
