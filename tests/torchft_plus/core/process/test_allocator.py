"""A step's temporary blocks are faulted in once, as they are in a job with torch's DDP."""

import subprocess
import sys

PROGRAM = """
import resource, runpy, sys
if sys.argv[1:]:
    runpy.run_path(sys.argv[1])["keep_freed_blocks"]()
for step in range(10):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [b"x" * (4 << 20) for _ in range(6)]
    del blocks
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def faults_of_a_step(*arguments):
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM, *arguments], env={}, timeout=60))


def test_freed_blocks_are_not_faulted_in_again():
    from torchft_plus.core.process import allocator

    assert 10 * faults_of_a_step(allocator.__file__) < faults_of_a_step()
