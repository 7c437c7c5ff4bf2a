# Checks a descriptor without releasing the GIL, which a busy thread would then keep for 5 ms.
cdef extern from "<poll.h>":
    enum:
        POLLIN
    struct pollfd:
        int fd
        short events, revents
    int poll(pollfd *requests, unsigned long count, int milliseconds) noexcept


def is_readable(int descriptor):
    """Return whether a read would find data now. A failed check counts as True."""
    cdef pollfd request = pollfd(descriptor, POLLIN, 0)
    return poll(&request, 1, 0) < 0 or request.revents & POLLIN != 0
