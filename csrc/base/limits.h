/* The engine's fixed sizes, each with its reason. They are part of the segment format. Per-cluster
 * settings are in dsm_config_shm (mem/layout.h).
 */
#ifndef DSM_BASE_LIMITS_H
#define DSM_BASE_LIMITS_H

#define DSM_PAGE_BYTES 4096u /* unit of the layout; larger values get deferred checksums */
#define DSM_KERNEL_PAGE_BYTES_MAX 65536u /* the largest pages of aarch64 */
/* Arena page. A small stripe fits in one, and four share a TLB entry. */
#define DSM_ARENA_PAGE_BYTES 1024u
#define DSM_LINE_BYTES 64u         /* cache line; alignment of large values */
#define DSM_ALLOC_UNIT_BYTES 16u   /* unit of an extent's offset in a slot */
#define DSM_NODES_MAX 63u          /* 6 bits in a route, one value means "none" */
#define DSM_REPLICAS_MAX 5u        /* preference list that fits a route word */
#define DSM_WORKERS_MAX 256u       /* nodes, and after them the workers without a segment */
#define DSM_CLIENTS_MAX 1024u      /* attached processes besides the owner and the workers */
#define DSM_CLIENTS_BACKED 192u    /* clients whose slots have memory from the start */
#define DSM_OBSERVERS_MAX 8u       /* slots that are reserved for observers */
#define DSM_PARTICIPANTS_MAX 1289u /* slots for the owner and all of these */
#define DSM_REGIONS_MIN 512u       /* regions in any cluster, including replica regions */
#define DSM_REGIONS_MAX 65536u     /* 16 bits in the object header; needs 1 GiB segments */
#define DSM_FIRST_COPY 2u          /* index of a region's first replica, relative to the region */
#define DSM_GROUP_SIZE_MAX 5u      /* replicas of a replicated region */
#define DSM_ARRAYS_MAX 1024u       /* entries of the array directory */
#define DSM_PINS_MAX 131072u       /* pinned extents of one process */
#define DSM_PINS_BLOCK 16u         /* pins backed from the start: two cache lines */
#define DSM_STRIPES_MAX 65536u     /* 16 bits in a page's owner record */
#define DSM_KEY_BYTES_MAX 65535u   /* 16 bits in the object header */
#define DSM_CHOOSER_BYTES 128u     /* "module:function" */
#define DSM_REGION_NAME_BYTES 64u  /* UTF-8; no terminator is stored */
#define DSM_CLUSTER_NAME_BYTES 64u /* including the terminating zero */
#define DSM_INTENT_ENTRIES_MAX 94u /* five replicas with at most eighteen words each */
#define DSM_DECISIONS_MAX 64u      /* concurrent commits */
#define DSM_PENDING_EXTENTS_MAX 4096u /* writes of one transaction times their replicas */
/* Stripes per transaction. Linux recovers at most 2,048 robust mutexes of a dead thread. */
#define DSM_LOCKED_MAX 2000u
#define DSM_SYNCS_MAX ((1u << 20) - 2)       /* synchronization primitives per cluster */
#define DSM_SYNC_CHAINS 4096u                /* hash chains for looking up their names */
#define DSM_SYNC_NAME_BYTES 64u              /* UTF-8 */
#define DSM_SYNC_HEAP_BYTES_MIN (128u << 20) /* address space for their heap */
#define DSM_SYNC_BLOCK_BYTES 16384u          /* 64 items of a queue */
#define DSM_SYNC_BLOCKS_MIN 16384u           /* 256 MiB of address space, even with small nodes */
#define DSM_SYNC_BLOCKS_MAX ((1u << 24) - 2) /* 256 GiB */
#define DSM_SNAPSHOT_PINS_MAX 16384u         /* large values replaced during a checkpoint */
#define DSM_LOCK_SLICE_MS 50u                /* longest wait without a re-check (I-4) */
#define DSM_SMALL_BYTES_MAX 992u             /* largest table in a slab; larger ones get a run */
#define DSM_VALUE_BYTES_MAX (1ull << 40)

#endif
