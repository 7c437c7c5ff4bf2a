# The hits and misses of one cache handle. Without the GIL, each thread counts in a cache line of
# its own, because one shared line would make every hit contend.
cdef extern from "Python.h":
    """
    #ifdef Py_GIL_DISABLED
    #define DSM__LANES 32
    /* The padding separates the lanes at any alignment, also from the fields around them. */
    typedef struct {
      struct { long before[8], counts[2], after[6]; } lanes[DSM__LANES];
    } dsm__counts;

    static inline void dsm__count_read(dsm__counts *reads, int kind) {
      static unsigned threads;
      static _Thread_local unsigned thread;
      if (thread == 0) thread = __atomic_add_fetch(&threads, 1, __ATOMIC_RELAXED);
      __atomic_add_fetch(&reads->lanes[thread % DSM__LANES].counts[kind], 1, __ATOMIC_RELAXED);
    }
    #else
    #define DSM__LANES 1
    typedef struct { struct { long counts[2]; } lanes[DSM__LANES]; } dsm__counts;
    #define dsm__count_read(reads, kind) ((reads)->lanes[0].counts[kind]++)
    #endif

    static inline long dsm__sum_reads(const dsm__counts *reads, int kind) {
      long sum = 0;
      for (int lane = 0; lane < DSM__LANES; lane++)
        sum += __atomic_load_n(&reads->lanes[lane].counts[kind], __ATOMIC_RELAXED);
      return sum;
    }
    """
    ctypedef struct ReadCounts "dsm__counts":
        pass
    void count_read "dsm__count_read"(ReadCounts *reads, int kind) noexcept
    long sum_reads "dsm__sum_reads"(const ReadCounts *reads, int kind) noexcept

cdef enum:  # the kinds
    HITS = 0
    MISSES = 1
