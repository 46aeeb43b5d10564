/* Cluster membership: members, open invitations and removed members. The encoded form is the
 * payload of an ENTRY_CONFIG and is part of every snapshot.
 *
 *     [format version, [member, ...], [invitation, ...], [removed, ...]]
 *     member      [id, name, address, address version, vote, key, token]
 *                     vote: 0 learner, 1 learner awaiting promotion, 2 voter
 *                     key, token: SHA-256 of the public key and of the invitation ID, or empty
 *     invitation  [name, address, will_vote, token, uses, expiration]
 *                     token: SHA-256 of its ID, or empty; expiration: cluster time in ms
 *     removed     [id, name hash, key fingerprint]
 *
 * A member ID is random and identifies one data directory. IDs are never reused. */
#ifndef MK_WIRE_MEMBERSHIP_H
#define MK_WIRE_MEMBERSHIP_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "raft/raft.h"

enum {
    MEMBER_NAME_MAX = 63,
    MEMBER_ADDRESS_MAX = 127,
    MEMBER_KEY_BYTES = 32,
    MEMBERSHIP_REMOVED_MAX = 256,
};

struct membership_member {
    raft_id id;                           /* 0 if not yet known. */
    char name[MEMBER_NAME_MAX + 1];       /* "n1"; not empty */
    char address[MEMBER_ADDRESS_MAX + 1]; /* Peer address as "host:port"; may be empty. */
    uint64_t address_version;             /* Incremented by each `members update`. */
    bool voter;
    bool will_vote;                  /* Learner to be promoted automatically. */
    uint8_t key[MEMBER_KEY_BYTES];   /* all zero: none */
    uint8_t token[MEMBER_KEY_BYTES]; /* Hash of the invitation ID that the member used, or zeros. */
};

/* An invitation admits a new node that presents the token. If there is no token, it admits the node
 * that responds at the given address and has the given name. */
struct membership_invitation {
    char name[MEMBER_NAME_MAX + 1];       /* Node or invitation name. */
    char address[MEMBER_ADDRESS_MAX + 1]; /* Empty if the invitation has a token. */
    bool will_vote;
    uint8_t token[MEMBER_KEY_BYTES]; /* all zero: none */
    uint32_t uses;                   /* Remaining uses. */
    int64_t expires_ms;
};

struct membership_removed {
    raft_id id;
    uint64_t name; /* XXH3 hash of the name. */
    uint64_t key;  /* First 64 bits of the key hash; used only to deny access. 0: no key. */
};

struct membership {
    uint32_t count;
    struct membership_member at[RAFT_MEMBERS_MAX];
    uint32_t invited_count; /* count + invited_count <= RAFT_MEMBERS_MAX */
    struct membership_invitation invited[RAFT_MEMBERS_MAX];
    uint32_t removed_count;
    struct membership_removed removed[MEMBERSHIP_REMOVED_MAX]; /* Recent removals, oldest first. */
};

/* Appends the encoding of m to out. */
void membership_encode(const struct membership *m, struct buffer *out);
/* Errors: TRUNCATED, INVALID (including missing or duplicate IDs or names, and too many members),
 * TOO_LARGE (name or address), VERSION. */
enum err membership_decode(struct bytes payload, struct membership *out);

/* The members as of a log position, encoded as [term, index, membership]. A roster omits
 * invitations and includes only committed removals. See node/core/roster.h. */
struct roster {
    struct raft_pos pos;
    struct membership members;
};
void roster_encode(const struct roster *roster, struct buffer *out);
/* Errors: same as membership_decode(). */
enum err roster_decode(struct bytes encoded, struct roster *out);

/* The data that a joining node persists, encoded as [cluster ID, initial members, roster]. */
struct join_data {
    uint64_t cluster_id;
    struct bytes initial_members, roster; /* Encoded; borrowed. */
};
void join_data_encode(const struct join_data *data, struct buffer *out);
/* Validates all parts. The result points into encoded. Errors: same as membership_decode(). */
enum err join_data_decode(struct bytes encoded, struct join_data *out);

/* Validates a node name. Errors: INVALID. */
enum err membership_check_name(const char *name, struct errmsg *errmsg);
/* Extracts the IDs and voter flags, the only fields that the Raft core needs. */
void membership_to_raft(const struct membership *m, struct raft_members *out);
/* Returns the number of members that vote now, which excludes learners awaiting promotion. */
uint32_t membership_count_voters(const struct membership *m);
/* These set and compare the hash of a member's public key. A NULL key stands for no key. */
void membership_set_key(struct membership_member *m, const uint8_t *key);
bool membership_has_key(const struct membership_member *m, const uint8_t *key);
/* These return NULL if there is no match. */
const struct membership_member *membership_find(const struct membership *m, raft_id id);
const struct membership_member *membership_find_name(const struct membership *m, const char *name);
const struct membership_invitation *membership_find_invitation(const struct membership *m,
                                                               const char *name);
/* Returns the invitation with this token hash, or NULL. Runs in constant time. */
const struct membership_invitation *membership_find_token(const struct membership *m,
                                                          const uint8_t hash[MEMBER_KEY_BYTES]);
bool membership_has_token(const struct membership_invitation *invitation);
bool membership_was_removed(const struct membership *m, raft_id id);
bool membership_key_was_removed(const struct membership *m, const uint8_t key[MEMBER_KEY_BYTES]);
/* Returns true if a member with this name was recently removed. */
bool membership_name_was_removed(const struct membership *m, const char *name);
/* These remove a member or invitation, which must point into m. A member's ID is added to the
 * removed list, evicting the oldest entry if necessary. */
void membership_remove(struct membership *m, const struct membership_member *member);
void membership_withdraw(struct membership *m, const struct membership_invitation *invitation);
/* Adds a removal record if none exists, and removes the member from the member list if present. */
void membership_record_removal(struct membership *m, struct membership_removed removed);

#endif
