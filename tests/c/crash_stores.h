/* Turns each atomic store of the replicated region code into a crash point that is named after its
 * function. The Makefile includes this file before those sources. */
#ifndef DSM_TESTS_CRASH_STORES_H
#define DSM_TESTS_CRASH_STORES_H

#include "../../csrc/base/atomic.h"
#include "../../csrc/base/crash.h"

#define CRASH_BEFORE(store) (dsm_crash_hook ? dsm_crash_hook(__func__) : (void)0, store)

#define dsm_store_relaxed_u32(...) CRASH_BEFORE(dsm_store_relaxed_u32(__VA_ARGS__))
#define dsm_store_relaxed_u64(...) CRASH_BEFORE(dsm_store_relaxed_u64(__VA_ARGS__))
#define dsm_store_release_u32(...) CRASH_BEFORE(dsm_store_release_u32(__VA_ARGS__))
#define dsm_store_release_u64(...) CRASH_BEFORE(dsm_store_release_u64(__VA_ARGS__))
#define dsm_fetch_add_relaxed_u32(...) CRASH_BEFORE(dsm_fetch_add_relaxed_u32(__VA_ARGS__))
#define dsm_fetch_add_relaxed_u64(...) CRASH_BEFORE(dsm_fetch_add_relaxed_u64(__VA_ARGS__))
#define dsm_cas_acq_rel_u32(...) CRASH_BEFORE(dsm_cas_acq_rel_u32(__VA_ARGS__))
#define dsm_cas_acq_rel_u64(...) CRASH_BEFORE(dsm_cas_acq_rel_u64(__VA_ARGS__))
#define dsm_fetch_or_acq_rel_u64(...) CRASH_BEFORE(dsm_fetch_or_acq_rel_u64(__VA_ARGS__))
#define dsm_fetch_and_acq_rel_u64(...) CRASH_BEFORE(dsm_fetch_and_acq_rel_u64(__VA_ARGS__))

#endif
