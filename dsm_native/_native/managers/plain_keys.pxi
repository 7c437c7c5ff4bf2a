# Plain keys: two of them are equal exactly if their addresses are, and each is a region key.
cdef extern from *:
    """
    #include "datetime.h"
    #define dsm__date_state(date) ((void)PyDateTimeAPI, (char *)(date) + \\
                                   offsetof(PyDateTime_Date, data))
    #define dsm__has_time_zone(date) (((PyDateTime_Date *)(date))->hastzinfo)
    #define dsm__iterates_as_tuple(key) (Py_TYPE(key)->tp_iter == PyTuple_Type.tp_iter)
    static inline int dsm__is_date_class(PyObject *kind) {
      const PyTypeObject *type = (PyTypeObject *)kind;
      return type->tp_flags & Py_TPFLAGS_IMMUTABLETYPE &&
             (!strcmp(type->tp_name, "datetime.date") ||
              !strcmp(type->tp_name, "datetime.datetime"));
    }
    """
    const char *find_date_state "dsm__date_state"(object date)
    bint has_time_zone "dsm__has_time_zone"(object date)
    bint iterates_as_tuple "dsm__iterates_as_tuple"(object key)
    bint is_date_class "dsm__is_date_class"(object kind)


cdef bint is_plain_key(object key, int depth) except -1:
    if type(key) is float:
        return key == key
    if is_scalar(key) or type(key) is str or type(key) is bytes:
        return True
    if not compares_as_tuple(key):
        return is_date_class(type(key)) and not has_time_zone(key)
    if (depth == DEPTH_MAX or Py_TYPE(key).tp_hash != Py_TYPE(()).tp_hash
            or not iterates_as_tuple(key)):
        return False
    for part in <tuple>key:
        if not is_plain_key(part, depth + 1):
            return False
    return True


def are_plain_keys(list keys not None):
    """Return whether all keys are plain."""
    return all([is_plain_key(key, 0) for key in keys])
