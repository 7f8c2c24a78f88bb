"""The commands of ``torchft-plus``, and the checks and simulations behind them."""
