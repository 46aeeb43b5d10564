/* Per-peer state and outgoing Raft messages. Private to src/node. */
#ifndef MK_NODE_CORE_PEERS_H
#define MK_NODE_CORE_PEERS_H

#include <sys/queue.h>

#include "base/bytes.h"
#include "base/err.h"
#include "node/apply/snapshots.h"
#include "node/health/health.h"
#include "node/requests/renewal_notices.h"
#include "raft/raft.h"
#include "store/store.h"
#include "wire/membership.h"
#include "wire/raft_codec.h"

struct node;

/* Append waiting for its entries to be read from disk. */
struct held_append {
    STAILQ_ENTRY(held_append) queue_link;
    struct raft_message message;
};

struct peer_link {
    raft_id id;
    bool up;
    bool was_up;             /* At any time since the start of this process. */
    uint8_t incarnation[32]; /* Incarnation of the process that sent the last message, or zeros. */
    uint64_t full_since_us;  /* Time when the peer's disk became full. */
    uint64_t full_until_us;  /* Expiration of the disk-full report. */
    uint64_t diverged_until_us; /* Expiration of the report; see divergence.h. */
    raft_index applied;         /* Peer's last applied index; see stuck_peer_applied(). */
    uint64_t applied_until_us;  /* Expiration of that value. */
    uint32_t max_version;       /* Highest supported cluster version. */
    char client_address[MEMBER_ADDRESS_MAX + 1]; /* Empty until advertised. */
    char http_address[MEMBER_ADDRESS_MAX + 1];   /* Empty if unknown or disabled. */
    /* Last committed entry that the peer acknowledged; see rollback.h. */
    struct raft_pos acknowledged;
    STAILQ_HEAD(, held_append) held; /* In the order of sending. */
    uint32_t held_count;
    bool reading; /* `read` is in progress, for the first held append. */
    struct store_read read;
    struct snapshot_stream stream;
    struct peer_health health;
    struct renewal_notices renewal_notices;
};

/* The members in the log and those in the roster can be disjoint. */
enum { PEER_LINKS_MAX = 2 * RAFT_MEMBERS_MAX };

/* Ends the snapshot transfer to a peer. A higher layer provides it, because it owns the streams. */
typedef void peers_stop_stream_fn(struct node *n, struct snapshot_stream *s);

struct peers {
    peers_stop_stream_fn *stop_stream; /* Called for a peer that has left the set. */
    uint32_t links_count;
    struct peer_link *links[PEER_LINKS_MAX];
    struct wire_entry *entries; /* Scratch array for building a message. */
    size_t entries_capacity;
    struct store_entry *writes; /* Scratch array for building a write. */
    size_t writes_capacity;
    /* Most recently encoded append, which can usually be reused for the next follower. */
    struct raft_message last;
    struct slice last_frame;
    struct bytes chunk; /* Snapshot chunk being sent. */
};

void peers_init(struct peers *s, peers_stop_stream_fn *stop_stream);
void peers_close(struct node *n);
/* Discards the appends that wait for a disk read. */
void peers_drop_held(struct peer_link *link);
/* Sends a message of the core. Like any frame, it may be dropped. */
void peers_send(struct node *n, const struct raft_message *m);
void peers_send_frame(struct node *n, raft_id to, struct bytes frame);
/* Sends a small frame ahead of the frames that wait for a congested link. */
void peers_send_urgent(struct node *n, raft_id to, struct bytes frame);
/* Sends a frame at low priority. Returns false if it was dropped. */
bool peers_send_low_priority(struct node *n, raft_id to, struct bytes frame);
struct peer_link *peers_find(struct node *n, raft_id id);
/* Returns true if a peer has recently reported that its state has diverged; see divergence.h. */
bool peers_has_withdrawn(struct node *n, raft_id id);
/* Returns the cached entries [lo, hi) in a scratch array for store_write(). */
struct store_entry *peers_store_entries(struct node *n, raft_index lo, raft_index hi);
/* Updates the peer set to match the membership. */
void peers_sync_members(struct node *n);

/* Returns a member's client address, or "" if it is unknown. */
const char *peers_client_address(struct node *n, raft_id id);
/* Returns a member's HTTP address, or "" if it is unknown or disabled. */
const char *peers_http_address(struct node *n, raft_id id);
/* Returns true if this node still needs to contact initial member i. */
bool peers_needs_initial_member(const struct node *n, uint32_t i);

#endif
