/* Implements `moonkeeper log skip INDEX` for entries that no node can apply. Private to src/node.
 *
 * The skip marker (ENTRY_SKIP) comes after its target in the log, so nodes look ahead before
 * applying an entry. They skip the entry if its marker is committed and wait if the marker is
 * uncommitted.
 *
 * Skipping an entry leaves a record in the state. A node that reaches the marker without that
 * record has already applied the target. It must roll back to an older snapshot or resync from
 * another node (resync.h). */
#ifndef MK_NODE_APPLY_SKIP_H
#define MK_NODE_APPLY_SKIP_H

#include <stdbool.h>
#include <stddef.h>

#include "node/node.h"
#include "wire/entry.h"

struct skip {
    raft_index at;     /* Index of the marker. */
    raft_index target; /* Index of the entry to skip. */
};

/* All ENTRY_SKIPs in the log, in order. */
struct skips {
    struct skip *list;
    size_t count, capacity;
};

enum skip_verdict {
    SKIP_NONE,      /* Apply the entry. */
    SKIP_WAIT,      /* An uncommitted marker exists. */
    SKIP_COMMITTED, /* A committed marker exists. */
};

/* Skip request from an operator. */
struct skip_request {
    raft_index target;
    bool force; /* Proceed even if an unreachable member may have applied the entry. */
    uint64_t timeout_us;
    node_reply_fn reply;
    void *ctx;
};

/* Request whose marker this node has appended, and which waits for the target to be skipped. */
struct pending_skip {
    bool active;
    struct skip_request request;
    struct raft_pos at; /* Position of the marker. */
    uint64_t deadline_us;
};

/* Records an appended entry if it is a skip marker. */
void skip_appended(struct node *n, raft_index index, struct bytes body);
/* Drops the markers at and after `from`. */
void skip_truncate(struct node *n, raft_index from);
/* Drops the markers up to and including index. */
void skip_compact(struct node *n, raft_index index);
void skip_close(struct node *n);

/* Looks ahead in the log for a marker that targets the entry at index. */
enum skip_verdict skip_lookup(const struct node *n, raft_index index);
/* Records in the state that an entry was skipped. */
void skip_record(struct node *n, raft_index index);
/* Checks a skip marker before it is applied. Returns the index of the entry to skip if this node
 * has already applied that entry, otherwise 0. */
raft_index skip_find_missed(const struct node *n, raft_index at, const struct entry *e);

/* Skips an entry on all nodes. Replies with {index, at} once this node has skipped it. */
void skip_begin(struct node *n, const struct skip_request *q);
/* Completes the pending request if it targets index. */
void skip_complete(struct node *n, raft_index index);
void skip_tick(struct node *n, uint64_t now_us);
uint64_t skip_deadline(const struct node *n);

#endif
