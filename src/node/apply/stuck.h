/* Handling for a stuck node, which cannot apply the next log entry (see enum stuck_reason). Private
 * to src/node.
 *
 * A stuck node stops applying entries but still votes, replicates and can lead. It rejects client
 * requests that it cannot serve. If a peer has applied the entry, the node resyncs from that peer
 * (resync.h). A stuck leader also transfers leadership to that peer. */
#ifndef MK_NODE_APPLY_STUCK_H
#define MK_NODE_APPLY_STUCK_H

#include <stdbool.h>

#include "node/node.h"
#include "wire/entry.h"

enum stuck_reason {
    STUCK_CRASHED,   /* The process crashed repeatedly at this entry. */
    STUCK_FAILED,    /* A local error occurred, such as running out of memory. */
    STUCK_SKIPPED,   /* This node applied an entry that was later skipped (skip.h). */
    STUCK_VERSION,   /* The cluster version is not supported. */
    STUCK_OBSOLETE,  /* The entry predates the supported cluster versions. */
    STUCK_REQUESTED, /* An operator requested a resync. */
};

struct stuck {
    raft_index suspect; /* Entry that caused repeated crashes, or 0. */
    uint32_t crashes;   /* Number of crashes at that entry. */
    raft_index at;      /* Entry that cannot be applied, or 0 if not stuck. */
    enum stuck_reason reason;
    uint32_t version;                         /* VERSION: the required version. */
    raft_index skipped;                       /* SKIPPED: the skipped entry */
    char machine[ENTRY_MACHINE_NAME_MAX + 1]; /* The entry's state machine, or "". */
    char errmsg[256];                         /* FAILED: the error */
    uint64_t retry_us;                        /* FAILED: when to try the entry again */
    char text[768];                           /* Description and remedy. */
    uint64_t poll_us;                         /* Next time to poll the peers' applied indexes. */
    uint64_t transfer_us;                     /* Earliest time of the next leadership transfer. */
};

/* Takes over the crashes that the guardian has recorded for previous processes. */
void stuck_init(struct node *n);
/* Returns true if the entry can be applied. May mark the node as stuck. */
bool stuck_check_entry(struct node *n, raft_index index, const struct entry *e);
/* Marks the node as stuck at the entry, and fails its pending commands. Does nothing if the node is
 * already stuck there, even for another reason. */
void stuck_enter(struct node *n, raft_index index, const struct entry *e, enum stuck_reason reason);
/* Enters STUCK_FAILED. The entry had no effect and is retried later. */
void stuck_failed(struct node *n, raft_index index, const struct entry *e, const char *errmsg);
/* Enters STUCK_REQUESTED. Errors: BUSY, INVALID (no other member). */
enum err stuck_request_resync(struct node *n, struct errmsg *errmsg);
/* Returns the minimum index that a resync snapshot must include. */
raft_index stuck_required_index(const struct node *n);
/* Clears the stuck state and resumes applying entries. */
void stuck_clear(struct node *n);
/* Gets a peer's applied index. Returns false if there is no recent report. Peers are polled only
 * while this node is stuck. */
bool stuck_peer_applied(struct node *n, raft_id peer, raft_index *applied);
/* Starts a rollback to the local snapshot if that undoes a skipped entry. */
void stuck_round(struct node *n);
void stuck_tick(struct node *n, uint64_t now_us);
uint64_t stuck_deadline(const struct node *n);

#endif
