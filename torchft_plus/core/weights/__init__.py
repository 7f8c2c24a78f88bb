"""Published weights: learners offer committed versions, and readers outside the quorum download them."""

from torchft_plus.core.weights.manifest import Version, WeightMismatchError
from torchft_plus.core.weights.publisher import Publisher
from torchft_plus.core.weights.reader import WeightReader

__all__ = ["Publisher", "Version", "WeightMismatchError", "WeightReader"]
