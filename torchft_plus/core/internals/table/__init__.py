"""The table of patches and foreign names. No job can check a guess, so those are in ``tests/support/guesses.py``.

``tests/house/test_internals.py`` compares it with the source, and ``tests/support/internals_page.py`` writes its page.
"""

from torchft_plus.core.internals.table.names import INTERFACES, PRIVATE_NAMES
from torchft_plus.core.internals.table.patches import LASTING_PATCHES, SCOPED_PATCHES

TABLE = (*LASTING_PATCHES, *SCOPED_PATCHES, *PRIVATE_NAMES, *INTERFACES)
