/* The engine's fixed sizes, each with its reason. They are part of the segment format. Per-cluster
 * settings are in dsm_config_shm (mem/layout.h).
 */
#ifndef DSM_BASE_LIMITS_H
#define DSM_BASE_LIMITS_H

#define DSM_HUGE_BYTES 2097152u
#define DSM_PAGE_BYTES 4096u /* unit of backing by the kernel and of checksums' laziness */
#define DSM_ARENA_PAGE_BYTES                                                                       \
  1024u                    /* unit of the arena: a small stripe fits one, four share a TLB entry */
#define DSM_LINE_BYTES 64u /* cache line; alignment of large values */
#define DSM_ALLOC_UNIT_BYTES 16u      /* unit of an extent's offset in a slot */
#define DSM_NODES_MAX 63u             /* 6 bits in a route, one value means "none" */
#define DSM_REPLICAS_MAX 5u           /* preference list that fits a route word */
#define DSM_PARTICIPANTS_MAX 264u     /* slots: owner, nodes, attached processes, observers */
#define DSM_CLIENTS_END 256u          /* slots from here on are reserved for observers */
#define DSM_CLIENTS_FIRST 64u         /* slots below are those of the owner and of all node ids */
#define DSM_REGIONS_MIN 512u          /* namespaces that every cluster can have, copies included */
#define DSM_REGIONS_MAX 65536u        /* 16 bits in the object header; with segments of 1 GiB */
#define DSM_FIRST_COPY 2u             /* from a replicated region to that of its first copy */
#define DSM_GROUP_SIZE_MAX 5u         /* copies of a replicated region that follow its logs */
#define DSM_ARRAYS_MAX 1024u          /* names in the directory of arrays */
#define DSM_PINS_MAX 131072u          /* pinned extents of one process */
#define DSM_PINS_BLOCK 16u            /* of them that are there from the start: two lines */
#define DSM_STRIPES_MAX 65536u        /* 16 bits in a page's owner record */
#define DSM_KEY_BYTES_MAX 65535u      /* 16 bits in the object header */
#define DSM_CHOOSER_BYTES 128u        /* "module:function" */
#define DSM_REGION_NAME_BYTES 64u     /* UTF-8, with the terminating zero */
#define DSM_CLUSTER_NAME_BYTES 64u    /* with the terminating zero */
#define DSM_INTENT_ENTRIES_MAX 94u    /* five replicas, each at its worst of eighteen words */
#define DSM_DECISIONS_MAX 64u         /* transactions that commit at once */
#define DSM_PENDING_EXTENTS_MAX 4096u /* writes of one transaction, times the copies of each */
#define DSM_LOCKED_MAX                                                                             \
  2000u /* stripes of a transaction: Linux reports 2,048 locks of a dead thread */
#define DSM_SYNCS_MAX ((1u << 20) - 2)       /* locks, queues and the like of one cluster */
#define DSM_SYNC_CHAINS 4096u                /* by hash, in which their names are found */
#define DSM_SYNC_NAME_BYTES 64u              /* UTF-8 */
#define DSM_SYNC_HEAP_BYTES_MIN (128u << 20) /* address space for their tables and numbers */
#define DSM_SYNC_BLOCK_BYTES 16384u          /* 64 items of a queue */
#define DSM_SYNC_BLOCKS_MIN 16384u /* 256 MiB of address space, however small the nodes are */
#define DSM_SYNC_BLOCKS_MAX ((1u << 24) - 2) /* 256 GiB */
#define DSM_SNAPSHOT_PINS_MAX 16384u         /* large values replaced while a checkpoint waits */
#define DSM_LOCK_SLICE_MS 50u                /* longest wait without a re-check (I-4) */
#define DSM_SMALL_BYTES_MAX 992u             /* the largest table that is an extent; above, a run */
#define DSM_VALUE_BYTES_MAX (1ull << 40)

#endif
