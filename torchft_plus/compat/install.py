"""Importing this module makes ``import torchft`` resolve to torchft_plus. Import it before anything that uses torchft."""

from torchft_plus.compat.alias import install

install()
