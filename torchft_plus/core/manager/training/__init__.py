"""The training thread's side of a step.

It runs on the user's thread, at step boundaries and in backward hooks.
"""
