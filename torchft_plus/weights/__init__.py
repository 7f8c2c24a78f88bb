"""Published weights: learners offer committed versions, and readers outside the quorum download them."""

from torchft_plus.weights.manifest import Version, WeightMismatchError
from torchft_plus.weights.publisher import Publisher
from torchft_plus.weights.reader import WeightReader

__all__ = ["Publisher", "Version", "WeightMismatchError", "WeightReader"]
