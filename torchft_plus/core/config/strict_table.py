from torchft_plus.core.config.errors import ConfigError as ConfigError
from torchft_plus.core.config.overrides import *
from torchft_plus.core.config.spellings import *
from torchft_plus.core.config.tables import *
documented_keys = keys_of
