/* Per-follower replication progress and flow control (thesis §10.2.1).
 *
 *   probe      next is a guess; send one append at a time
 *   replicate  next is known; pipeline appends within a window
 *   snapshot   required entries are compacted; send only heartbeats
 *
 * Invariant: 0 <= match < next. Entries [match + 1, next) are in flight. Heartbeats carry prev =
 * next - 1 so that the follower detects lost appends. match never decreases, and stale or duplicate
 * replies have no effect. */
#ifndef MK_RAFT_PROGRESS_H
#define MK_RAFT_PROGRESS_H

#include <stdbool.h>
#include <stdint.h>

#include "raft/raft.h"
#include "raft/trail.h"

struct progress {
    enum raft_progress_mode mode;
    bool probe_sent; /* A probe is in flight. */
    raft_index match;
    raft_index next;
    uint64_t rewound_us; /* Time when next was last rewound. */
};

struct progress_limits {
    /* Limits on the data in flight in replicate mode. */
    uint32_t window_entries;
    uint32_t window_bytes;
    /* Limits on one append. An entry that exceeds a limit on bytes is sent by itself. */
    uint32_t append_entries_max;
    uint32_t append_bytes_max;
};

/* Initializes the progress in probe mode. */
void progress_init(struct progress *p, raft_index next);

/* Returns end such that [next, end) can be sent now. The range may be empty. */
raft_index progress_sendable(const struct progress *p, const struct trail *t,
                             const struct progress_limits *limits);
/* Records that [next, end) was sent. */
void progress_sent(struct progress *p, raft_index end);
/* Returns true if the follower is in replicate mode with no entries in flight. */
bool progress_idle(const struct progress *p);

/* Records an acknowledgment. Returns false and changes nothing if match exceeds last, the leader's
 * last index. */
bool progress_accepted(struct progress *p, raft_index match, raft_index last);

/* Details of a rejected append. */
struct progress_rejection {
    raft_index prev_index; /* Identifies the rejected append. */
    uint64_t sent_us;
    raft_index match_hint; /* Highest index at which the logs may match. */
};
/* Rewinds next and returns true if a probe is needed. Ignores rejections of appends that predate
 * the last rewind or were acknowledged since, so only the first rejection in a window counts. */
bool progress_rejected(struct progress *p, struct progress_rejection rejection, uint64_t now_us);
/* Treats in-flight entries as lost and resumes probing after match. */
void progress_lost(struct progress *p, uint64_t now_us);
/* Switches to snapshot mode. */
void progress_need_snapshot(struct progress *p);
/* Records that the follower installed a snapshot ending at last. */
void progress_snapshot_installed(struct progress *p, raft_index last);

#endif
