# The names that __init__.py loads on first use, for type checkers and editors.
from torchft_plus.torchft_api.manager import TIMEOUT_SEC_ENV as TIMEOUT_SEC_ENV
from torchft_plus.torchft_api.manager import Manager as Manager
from torchft_plus.torchft_api.manager import WorldSizeMode as WorldSizeMode
