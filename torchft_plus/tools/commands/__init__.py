"""The commands of ``torchft-plus``, each a parser and a function. They import torch only when they need it."""
