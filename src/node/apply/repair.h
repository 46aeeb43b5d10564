/* Scrubs the data directory, and repairs damaged files from memory (store/damage.h). Private to
 * src/node.
 *
 * A running node holds everything that a restart would read, so a repair needs no peer:
 *
 *   NONE -> REPLACING       A read has failed.
 *   REPLACING -> VERIFYING  A snapshot and a compaction have replaced the damaged files.
 *   VERIFYING -> REPLACING  Another read has failed.
 *   VERIFYING -> NONE       A whole scrub has found nothing.
 *
 * A quarantined node stays in REPLACING, because its files are evidence and its memory may be wrong. */
#ifndef MK_NODE_APPLY_REPAIR_H
#define MK_NODE_APPLY_REPAIR_H

#include "node/node.h"
#include "store/damage.h"

struct scrub {
    /* A scrub alternates between READING one step and PAUSING, and is IDLE after its last step. */
    enum { SCRUB_IDLE, SCRUB_READING, SCRUB_PAUSING } state;
    uint64_t due_us;    /* Time of the next step. */
    uint64_t completed; /* Number of scrubs since startup. */
    uint64_t wanted; /* Scrubs follow each other without a pause until `completed` reaches this. */
    uint64_t bytes;  /* Amount that the current or last scrub has verified. */
};

struct repair {
    struct scrub scrub;
    enum { REPAIR_NONE, REPAIR_REPLACING, REPAIR_VERIFYING } stage;
    uint64_t findings; /* Value of store_damage.findings that has been handled. */
    uint64_t start_us; /* Time of the first finding of the current repair. */
    uint64_t due_us;   /* Time of the next step of the repair. */
    /* Number of the scrub that ends VERIFYING, or 0 until it is requested. */
    uint64_t verifying_scrub;
    uint32_t relapses;  /* Verifications that have failed in the current repair. */
    raft_id successor;  /* Target of the last transfer, or 0. */
    uint64_t completed; /* Number of repairs since startup. */
    uint64_t end_us;    /* Time at which the last one was completed. */
};

void repair_init(struct node *n);
/* Requests a scrub that begins after this call. Returns the value that scrub.completed will have
 * when that scrub is complete. */
uint64_t repair_request_scrub(struct node *n);
/* Returns true if a snapshot of the current state would advance the repair. */
bool repair_needs_snapshot(const struct node *n);
/* Returns the index up to which the log must be compacted regardless of its retention, or 0. */
raft_index repair_compact_index(const struct node *n);
void repair_check_health(struct node *n, struct problems *out);
void repair_tick(struct node *n, uint64_t now_us);
uint64_t repair_deadline(const struct node *n);

#endif
