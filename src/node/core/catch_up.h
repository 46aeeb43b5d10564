/* Tracks whether the node has caught up since startup. Private to src/node.
 *
 * A restarted node first *recovers its state*: it applies the log up to the committed entry in the
 * watermark (store/watermark.h), for which it needs no leader. That entry is a few seconds old, so
 * the state may still be older than replies sent before the restart. If the watermark is damaged,
 * the age of the state is unknown.
 *
 * The node has *caught up* once it has applied the commit index first reported by the leader and an
 * entry from that leader's term (§8), and the built-in state machine is installed.
 *
 * Until then, the node replays entries from its recovered log. The previous process may have applied
 * them, so they are not reported to watches as new events. */
#ifndef MK_NODE_CORE_CATCH_UP_H
#define MK_NODE_CORE_CATCH_UP_H

#include "raft/raft.h"

struct node;

#define CATCH_UP_MESSAGE                                                     \
    "this node has just started and is catching up with the cluster; retry " \
    "shortly or use another node"

struct catch_up {
    bool done;
    bool is_commit_lost; /* See store_recovered. */
    raft_term term;      /* Term of the most recent leader. */
    raft_index index;    /* Highest commit index that any leader reported in its first append. */
    raft_index recovered_index; /* Commit index at startup. */
    raft_index replay_index;    /* Last entry that counts as replayed. Never increases. */
    raft_index start_index;     /* Once done, the last entry that precedes this process. */
};

/* Must be called for each received message, after the core has processed it. */
void catch_up_on_message(struct node *n, const struct raft_message *m);
/* Returns true until the node has either recovered its state or caught up. Its state can then be as
 * old as its snapshot. */
bool catch_up_is_recovering(const struct node *n);
/* Returns true if the state may be as old as the snapshot until the node has caught up. */
bool catch_up_is_age_unknown(const struct node *n);
/* Declares that the entries after index are new. Must be called before they are applied. */
void catch_up_limit_replay(struct node *n, raft_index index);
/* Checks whether the node has caught up. */
void catch_up_round(struct node *n);

#endif
