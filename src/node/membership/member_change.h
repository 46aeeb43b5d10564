/* Pure functions that apply requested changes to a membership. Private to src/node. */
#ifndef MK_NODE_MEMBERSHIP_MEMBER_CHANGE_H
#define MK_NODE_MEMBERSHIP_MEMBER_CHANGE_H

#include "base/err.h"
#include "raft/raft.h"
#include "wire/membership.h"

struct member_change {
    enum member_change_kind {
        MEMBER_CHANGE_ADD,     /* name, address: admit the node at that address as a learner. */
        MEMBER_CHANGE_PROMOTE, /* name: make a learner a voter. */
        MEMBER_CHANGE_UPDATE,  /* name, address: change the peer address of a member. */
        MEMBER_CHANGE_REMOVE,  /* name: remove a member or an invitation. */
        /* name, token, expires_ms: replace a member. The new node is identified by the token if the
         * member has a key, otherwise by its address. */
        MEMBER_CHANGE_REPLACE,
        MEMBER_CHANGE_INVITE, /* name, token, uses, expires_ms: invite future voters. */
        /* token, id, key, address, name: join with an invitation. An empty address only refreshes
         * the roster. An empty name selects the next unused name. */
        MEMBER_CHANGE_JOIN,
    } kind;
    char name[MEMBER_NAME_MAX + 1];
    char address[MEMBER_ADDRESS_MAX + 1]; /* Peer address. */
    raft_id id;
    uint8_t key[MEMBER_KEY_BYTES];
    uint8_t token[MEMBER_KEY_BYTES]; /* Token hash. */
    uint32_t uses;                   /* Number of nodes that may use the token. */
    int64_t expires_ms;              /* Token expiration in cluster time. */
};

/* Applies one change to m. now_ms is the cluster time. A failed change may leave m partly modified,
 * so pass a copy. Errors:
 *   EXISTS  the change is already in effect (errmsg is not set)
 *   DENIED  invalid or expired token
 *   BUSY    the node to promote has not joined yet
 *   CONFLICT, TOO_LARGE, INVALID, NOT_FOUND */
enum err member_change_apply(struct membership *m, const struct member_change *change,
                             int64_t now_ms, struct errmsg *errmsg);

#endif
