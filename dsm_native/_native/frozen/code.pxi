# Part of frozen.pyx: the loop over the instructions of compiled code, for its fingerprint.
#
# A process runs it for each function that a `build` reaches before it can open a current file.
# `_values/fingerprints/bytecode.py` describes the results, and knows each version's operations.

cdef enum Role:  # in the order of `_ROLES` in bytecode.py
    OTHER_ROLE
    EXTENDS_ARGUMENT
    HAS_CONSTANT
    STORES_NAME  # this role and the next have an index into `co_names`
    IMPORTS


def scan_code(code, bytes roles not None, describe):
    """Return the hash of a code object's own instructions, and the set of its imports.

    Args:
        code: The code object.
        roles: For each operation, its role and the number of flag bits below a name's index.
        describe: Returns a string for a constant.
    """
    cdef bytes data = code.co_code
    cdef tuple constants = code.co_consts, names = code.co_names
    cdef const uint8_t *units = data
    cdef const uint8_t *table = roles
    cdef uint64_t number = 0, digest = 0, earlier_digest = 0
    cdef uint64_t step[2]
    cdef Py_ssize_t at
    cdef uint8_t role
    if len(roles) != 512:
        raise ValueError("roles must have two bytes for each operation")
    imports, earlier, previous = set(), None, None
    for at in range(0, len(data), 2):
        if not units[at]:  # an inline cache
            continue
        role, number = table[2 * units[at]], number | units[at + 1]
        if role == EXTENDS_ARGUMENT:
            number <<= 8
            continue
        with cython.boundscheck(True):
            if role == HAS_CONSTANT:
                argument = constants[number]
                text = <bytes>describe(argument).encode()
                number = dsm_hash64(<const char *>text, len(text), 0)
            elif role >= STORES_NAME:
                argument = names[number >> table[2 * units[at] + 1]]
            else:
                argument = number
        if role == STORES_NAME and argument == "__firstlineno__":
            digest = earlier_digest  # without the line number that was just loaded
        elif role == IMPORTS:
            imports.add((argument, earlier, previous if type(previous) is tuple else ()))
        step[0], step[1] = units[at], number
        earlier_digest, digest = digest, dsm_hash64(step, sizeof(step), digest)
        earlier, previous, number = previous, argument, 0
    return digest, imports
