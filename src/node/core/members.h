/* Cluster membership as recorded in the log. Private to src/node. */
#ifndef MK_NODE_CORE_MEMBERS_H
#define MK_NODE_CORE_MEMBERS_H

#include "base/bytes.h"
#include "base/err.h"
#include "raft/raft.h"
#include "wire/membership.h"

struct node;

struct config_entry {
    raft_index index; /* 0: the initial members */
    struct membership members;
};

struct members {
    struct config_entry *stack; /* in order of index; the last one is in effect */
    size_t count, capacity;
};

void members_init(struct node *n);
void members_close(struct node *n);
/* Returns the newest membership in the log, which may be uncommitted. */
const struct membership *members_current(const struct node *n);
/* Returns the membership in effect at index. */
const struct membership *members_at(const struct node *n, raft_index index);
/* Resets the membership from a snapshot ending at index. */
void members_replace(struct node *n, raft_index index, const struct membership *members);
/* Records a configuration entry that was appended to the log. */
enum err members_append(struct node *n, raft_index index, struct bytes payload);
/* Like members_append(), but takes an entry body that was validated on receipt. */
void members_append_received(struct node *n, raft_index index, struct bytes body);
/* Reverts the configurations at and after `from`. */
void members_truncate(struct node *n, raft_index from);
/* Returns the oldest membership on the stack, which is the latest applied membership. */
const struct membership *members_committed(const struct node *n);
/* Returns a member's name, or "" if the ID is unknown. */
const char *members_name(const struct node *n, raft_id id);
/* Returns the peer address of a current member, or "" if the ID is unknown. */
const char *members_address(const struct node *n, raft_id id);

/* Drops the configurations that were superseded at or before a committed index. */
void members_compact(struct node *n, raft_index index);

#endif
