"""Mutation testing: would a test notice if this line were wrong?

``tests/mutation/targets.toml`` lists the targets. Their tests must be deterministic, because a flaky failure counts as
a kill, and a subprocess does not see the mutant. Messages, logging and invariants are not mutated.

To resolve a surviving mutant, add a test or an invariant in ``validate()``, or delete the code. Otherwise list it in
``tests/mutation/survivors/<target>.txt``, with the reason indented below.

We use our own tool because mutmut 3 skips decorated code and code outside functions, and cosmic-ray imports torch again
for each mutant.
"""
