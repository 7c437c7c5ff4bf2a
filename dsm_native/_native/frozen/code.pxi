# Part of frozen.pyx: the loop over the instructions of compiled code, for its fingerprint.
#
# A process runs it for each function that a `build` reaches before it can open a current file.
# `_values/frozen/bytecode.py` describes the results, and knows each version's operations.

cdef enum Role:  # in the order of `_ROLES` in bytecode.py
    OTHER_ROLE
    EXTENDS_ARGUMENT
    HAS_CONSTANT
    COPIES
    CALLS
    LOADS_LOCAL
    LOADS_LOCAL_PAIR
    LOADS_CELL
    STORES_CELL
    LOADS_GLOBAL  # this role and the later ones have an index into `co_names`
    STORES_GLOBAL
    LOADS_ATTRIBUTE
    STORES_ATTRIBUTE
    STORES_NAME
    IMPORTS


@cython.final
cdef class CodeScan:
    """The hash of a code object's own instructions, and the names that they use.

    Args:
        code: The code object.
        roles: For each operation, its role and the number of flag bits below a name's index.
        describe: Returns a string for a constant.
    """

    cdef readonly uint64_t digest
    cdef readonly set chains, assigned, class_writes, imports
    cdef tuple free, chain
    cdef bint is_free, is_updated
    cdef bint has_cls, has_type  # as the first parameter, and among the names
    cdef bint is_class  # whether the top of the stack may be the class of a method
    cdef bint is_copied  # whether the previous instruction has copied it

    def __init__(self, code, bytes roles not None, describe):
        cdef bytes data = code.co_code
        cdef tuple constants = code.co_consts, names = code.co_names, local = code.co_varnames
        cdef const uint8_t *units = data
        cdef const uint8_t *table = roles
        cdef uint64_t number = 0, earlier_digest = 0
        cdef uint64_t step[2]
        cdef Py_ssize_t at
        cdef uint8_t role
        if len(roles) != 512:
            raise ValueError("roles must have two bytes for each operation")
        self.chains, self.assigned, self.class_writes, self.imports = set(), set(), set(), set()
        self.free, self.chain = code.co_freevars, ()
        self.has_cls, self.has_type = local[:1] == ("cls",), "type" in names
        variables = local + tuple([it for it in code.co_cellvars if it not in local]) + self.free
        earlier = previous = None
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
                elif role >= LOADS_GLOBAL:
                    argument = names[number >> table[2 * units[at] + 1]]
                elif role == LOADS_CELL or role == STORES_CELL:
                    argument = variables[number]
                else:
                    argument = number
            if role == STORES_NAME and argument == "__firstlineno__":
                self.digest = earlier_digest  # without the line number that was just loaded
            elif role == IMPORTS:
                self.imports.add((argument, earlier, previous if type(previous) is tuple else ()))
            step[0], step[1] = units[at], number
            earlier_digest, self.digest = self.digest, dsm_hash64(step, sizeof(step), self.digest)
            self.find_class_write(role, argument)
            self.follow_chain(role, argument)
            earlier, previous, number = previous, argument, 0

    cdef int find_class_write(self, uint8_t role, object argument) except -1:
        """Notice an assignment to an attribute of `cls`, `type(self)` or `self.__class__`."""
        if self.is_class:
            if role == STORES_ATTRIBUTE or (role == LOADS_ATTRIBUTE and self.is_copied):
                self.class_writes.add(argument)
        self.is_copied = role == COPIES and argument == 1  # as in `cls.count += 1`
        if role == LOADS_LOCAL or role == LOADS_LOCAL_PAIR:  # a pair has four bits for each
            index = argument if role == LOADS_LOCAL else argument & 15
            self.is_class = self.has_cls and index == 0
        elif role == LOADS_CELL or role == LOADS_ATTRIBUTE:
            self.is_class = argument == ("cls" if role == LOADS_CELL else "__class__")
        elif not self.is_copied:
            self.is_class = role == CALLS and self.has_type
        return 0

    cdef int follow_chain(self, uint8_t role, object argument) except -1:
        if self.chain and (role == LOADS_ATTRIBUTE or role == STORES_ATTRIBUTE):
            self.chain += (argument,)
            if self.is_updated or role == STORES_ATTRIBUTE:
                self.assigned.add((self.chain, self.is_free))
                self.chain = ()
            return 0
        self.is_updated = len(self.chain) > 0 and role == COPIES and argument == 1  # `a.b += 1`
        if self.is_updated:
            return 0
        if self.chain:
            self.chains.add((self.chain, self.is_free))
        self.is_free = role == LOADS_CELL and argument in self.free
        self.chain = (argument,) if self.is_free or role == LOADS_GLOBAL else ()
        if role == STORES_GLOBAL or (role == STORES_CELL and argument in self.free):
            self.assigned.add(((argument,), role == STORES_CELL))
        return 0
