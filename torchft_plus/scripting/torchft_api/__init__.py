"""The implementation of the public API, which follows torchft's, on top of the native Manager.

Scripts import it from ``torchft_plus``, or from the short modules beside this package, such as ``torchft_plus.ddp``.
"""
