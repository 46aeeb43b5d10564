/* Member online status, as reported by the leader. Private to src/node. */
#ifndef MK_NODE_EVENTS_PRESENCE_H
#define MK_NODE_EVENTS_PRESENCE_H

#include "base/bytes.h"
#include "raft/raft.h"

struct node;

struct presence_member {
    raft_id id;
    bool known; /* A status has been reported. */
    bool online;
    int64_t seen_ms; /* Last contact, by the leader's wall clock. */
    /* Leader only. */
    uint64_t contact_since_us; /* Start of continuous contact, or 0. */
    uint64_t online_us;        /* Time this leader last marked the member online, or 0. */
    uint64_t hold_us;          /* Duration of contact after which it is marked online again. */
};

struct presence {
    struct presence_member members[RAFT_MEMBERS_MAX];
    uint32_t count;
    raft_term term; /* Term of the last update. */
    uint64_t seq;   /* Sequence number within that term. */
    /* Leader only. */
    uint64_t leader_since_us; /* Time of the first check in this term. */
    uint64_t check_us;        /* Time of the next check. */
    uint64_t broadcast_us;    /* Time of the next broadcast. */
};

/* Returns the status last reported by the leader. */
bool presence_is_online(struct node *n, raft_id id);
/* Adopts the view in an "online" notification if it is the latest one from the current leader. */
void presence_on_update(struct node *n, raft_id from, struct bytes params);
/* On the leader, sends the view to a peer that has just connected. */
void presence_link_up(struct node *n, raft_id peer);
/* On the leader, checks the members and broadcasts the view when that is due. */
void presence_tick(struct node *n, uint64_t now_us);
uint64_t presence_deadline(const struct node *n);

#endif
