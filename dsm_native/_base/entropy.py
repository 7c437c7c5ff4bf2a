"""Random numbers for the engine's own use, from the kernel.

Not those of the module `random`: a program that has seeded it gets the same numbers whatever the
engine does meanwhile, and processes that have seeded it alike do not back off in step.
"""

from random import SystemRandom

chance = SystemRandom()
