/* Eviction and expiry: going from a ticket to its entry, and deleting the entry.
 *
 * The entry decides, not the ticket: under the stripe's lock, an entry that is dirty or has a
 * living holder always stays. Each visit also settles the ticket, which means that it corrects what
 * a killed process left in it. No function holds two stripes' locks, and each may be killed
 * anywhere (tickets.h).
 */
#ifndef DSM_CACHE_RECLAIM_H
#define DSM_CACHE_RECLAIM_H

#include "entry.h"
#include "tickets.h"

/* Evicts until `needed` more weight fits the bound. The entry with the hash `keep` is not evicted.
 * *spare is the last victim's ticket, which the caller must place or free. Returns DSM_NOT_FOUND if
 * only dirty or held entries are left. On DSM_LOCK_TIMEOUT, call again. */
dsm_status dsm_cache_evict_for(dsm_call *call, dsm_cache *cache, uint64_t needed, uint64_t keep,
                               uint32_t *spare);
/* Evicts until the cache is within its bound, as far as it can. DSM_LOCK_TIMEOUT: call again. */
dsm_status dsm_cache_trim(dsm_call *call, dsm_cache *cache);
/* Evicts the next victim regardless of the bound, with `keep` and *spare as above. *bytes is what
 * the entry counted for max_bytes. */
dsm_status dsm_cache_evict_any(dsm_call *call, dsm_cache *cache, uint64_t keep, uint32_t *spare,
                               uint64_t *bytes);

/* Checks the next `count` tickets, and deletes entries that have expired or whose holders are dead.
 * Waits for no lock. Returns false once there is nothing more to do for now. */
bool dsm_cache_sweep(dsm_space *space, dsm_cache *cache, uint32_t count);
/* Whether background maintenance should sweep now. A large cache rests longer between sweeps. */
bool dsm_cache_sweep_wanted(const dsm_space *space, dsm_cache *cache);
/* Makes the next sweep start over and check every ticket. */
void dsm_cache_sweep_restart(const dsm_space *space, const dsm_cache *cache);

/* Copies the key of a dirty ticket into `buffer`, which has DSM_KEY_BYTES_MAX bytes.
 * DSM_NOT_FOUND: its entry is clean or gone. */
dsm_status dsm_cache_dirty_key(dsm_call *call, dsm_cache *cache, uint32_t ticket, uint8_t *buffer,
                               dsm_key *out);

#endif
