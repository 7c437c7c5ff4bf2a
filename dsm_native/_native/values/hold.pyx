# The object through which the proxies of one process keep an object of `mp.Manager` alive.
#
# The garbage collector does not track a hold. Its weak references therefore die only after all
# finalizers of a reference cycle have run, which may still use a proxy or retain it.
cimport cython

# The holds in results that were not yet decoded to the end. Loading one uses up its ticket, and an
# interrupted decoder starts again.
arrived = []
# The holds in a worker's latest call. They stay for a moment, because the next call often has them
# too, and taking a hold again costs as much as a short call.
borrowed = []


@cython.final
@cython.no_gc
cdef class Hold:
    """Leaves all work to its claim (_managers/owned/holds.py), which refers to it only weakly."""

    cdef object __weakref__
    cdef public object claim

    def __reduce__(self):
        return self.claim.reduce_pinned()


def reduce_argument(list lent, Hold hold):
    """Reduce a hold in a call. The caller retains `lent` until the call has ended."""
    lent.append(hold)
    return hold.claim.reduce_argument()


def reduce_result(Hold hold):
    """Reduce a hold in a result, which has one reader."""
    return hold.claim.reduce_result()
