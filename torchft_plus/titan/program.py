"""How this process was started."""

is_users_script = True
"""False under ``-m torchft_plus.titan``, where no code follows the training and the checkpoints are the whole output."""
