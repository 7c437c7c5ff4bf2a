"""Random numbers from the kernel, for internal use.

The global generator of `random` is not used. A program that seeds it must get the same sequence
regardless of this package, and processes with equal seeds must not back off in lockstep.
"""

from random import SystemRandom

chance = SystemRandom()
