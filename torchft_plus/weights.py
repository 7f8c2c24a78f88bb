"""Published weights: learners offer committed versions, and readers outside the quorum download them."""

from torchft_plus.core.weights import Publisher, Version, WeightMismatchError, WeightReader

__all__ = ["Publisher", "Version", "WeightMismatchError", "WeightReader"]
