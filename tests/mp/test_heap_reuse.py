"""A worker reuses its freed memory, instead of faulting the same pages in for each call."""

import os
import sys

import pytest
from processes import run

SOURCE = """
import resource, dsm_native.mp as mp
def count_faults(_):
    temporaries = [b"x" * size for size in [1 << 20] * 4]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt
with mp.get_context("fork").Pool(1, threads_per_worker={threads}) as pool:
    parts = [bytes([n]) * (1 << 20) for n in range({parts})]
    faults = [pool.apply(count_faults, [parts]) for _ in range(10)]
print(faults[-1] - faults[1])
"""


@pytest.mark.skipif("LD_PRELOAD" in os.environ, reason="a sanitizer replaces the allocator")
@pytest.mark.skipif("t" in sys.abiflags, reason="mimalloc frees pages after a delay")
@pytest.mark.parametrize(("threads", "parts"), [(None, 8), (1, 0)])
def test_repeated_call_causes_few_page_faults(threads, parts):
    ended = run(SOURCE.format(threads=threads, parts=parts))
    assert ended.returncode == 0, ended.stderr
    assert int(ended.stdout) < 4000  # without reuse, each call causes at least 1,000
