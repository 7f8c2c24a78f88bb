"""torchft's modules, classes and arguments, built on the native Manager. No lower-level package imports this one.

``compat/names.py`` lists the shorter names under which scripts import them.
"""
