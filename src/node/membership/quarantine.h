/* Keeps a node out of service while its data directory may be a clone, an older copy, damaged or
 * the only good copy. A quarantined node does not serve clients, run scripts or remain leader. It
 * keeps its peer links and answers `status`. Private to src/node. */
#ifndef MK_NODE_MEMBERSHIP_QUARANTINE_H
#define MK_NODE_MEMBERSHIP_QUARANTINE_H

#include "node/core/marker.h"
#include "node/node.h"

enum quarantine_reason {
    QUARANTINE_NONE,
    /* The node lost acknowledged entries (rollback.h). It continues to receive the log, but votes
     * only for candidates that have those entries. The quarantine ends when the node has caught
     * up. */
    QUARANTINE_ROLLED_BACK,
    /* A peer found another process at this node's address. The quarantine ends when the rejections
     * have stopped and a peer reaches this process, for example after a DNS change. */
    QUARANTINE_DUPLICATE,
    /* The advertised address differs from the registered address. Running `members update` ends the
     * quarantine. */
    QUARANTINE_ADDRESS_MISMATCH,
    /* A leader's log conflicts with a committed entry. This quarantine is permanent. It is recorded
     * in the file "conflict", because a restarted node knows only an earlier commit index and could
     * allow the leader to truncate the log. */
    QUARANTINE_LOG_CONFLICT,
    /* A majority has a different state (divergence.h). A resync ends the quarantine. */
    QUARANTINE_DIVERGED,
};

struct quarantine {
    enum quarantine_reason reason;
    struct errmsg message;      /* Cause and remedy. */
    struct raft_pos vote_floor; /* Value last given to the Raft core. */
    /* Commit index when the conflict was found, or 0 if there is none. */
    struct marker conflict;
    /* Earliest end of QUARANTINE_DUPLICATE, or 0 if not a duplicate. */
    uint64_t duplicate_until_us;
};

/* Determines the initial state, after log recovery. Blocks. Errors: BUSY. */
enum err quarantine_open(struct node *n, struct errmsg *errmsg);
/* Enters or leaves quarantine as required. Must not be called during a turn. */
void quarantine_review(struct node *n);
/* Handles RAFT_NOTE_LOG_CONFLICT. */
void quarantine_record_conflict(struct node *n);
/* Handles a peer's rejection of this process as a duplicate. */
void quarantine_record_duplicate(struct node *n);
/* Handles the arrival of a frame, which shows that the registered address leads to this process. */
void quarantine_record_contact(struct node *n);
/* Returns true if the node must ignore Raft messages and accept no data from its peers. */
bool quarantine_isolates(const struct node *n);
void quarantine_tick(struct node *n, uint64_t now_us);
uint64_t quarantine_deadline(const struct node *n);
/* Appends the status value: nil or {reason, message}. */
void quarantine_write_status(const struct node *n, struct buffer *out);

#endif
