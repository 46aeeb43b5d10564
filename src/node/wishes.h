/* The changes of the membership that people can ask for, as pure functions: members in, members
 * out. Private to this folder. */
#ifndef MK_NODE_WISHES_H
#define MK_NODE_WISHES_H

#include "base/err.h"
#include "raft/raft.h"
#include "wire/membership.h"

struct wish {
    enum wish_kind {
        WISH_ADD,     /* name, address: the new node that answers there becomes a learner */
        WISH_PROMOTE, /* name */
        WISH_UPDATE,  /* name, address: changes the peer address of a member */
        WISH_REMOVE,  /* name, of a member or an invitation */
        WISH_REPLACE, /* name, token, end_ms: a new data directory takes the place of this member.
                         It shows the token if the member has a key; else it answers at the same
                         address */
        WISH_INVITE,  /* name, token, uses, end_ms: a node that shows the token becomes a voter */
        WISH_JOIN,    /* token, id, key, address ("": refresh only), name ("": the next free one) */
    } kind;
    char name[MEMBER_NAME_MAX + 1];
    char address[MEMBER_ADDRESS_MAX + 1]; /* of the peer listener */
    raft_id id;
    uint8_t key[MEMBER_KEY_BYTES];
    uint8_t token[MEMBER_KEY_BYTES]; /* its hash */
    uint32_t uses;                   /* how many nodes may use the token */
    int64_t end_ms;                  /* when the token expires, in elapsed time of the cluster */
};

/* Change m by one step. now_ms: elapsed time. Errors, with why (but for EXISTS):
 *   EXISTS  m is already as wished
 *   DENIED  the token is wrong or has expired
 *   BUSY    an invited node cannot be promoted before it has come
 *   CONFLICT, TOO_LARGE, INVALID, NOT_FOUND */
enum err wish_apply(struct membership *m, const struct wish *w, int64_t now_ms, struct why *why);

#endif
