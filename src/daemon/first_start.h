/* A data directory before its node has ever run: that of the first node of a new cluster, or of one
 * that is to join a cluster.
 *
 * A crash in the middle leaves nothing that counts: the file "identity" comes last. All of this is
 * blocking. */
#ifndef MK_DAEMON_FIRST_START_H
#define MK_DAEMON_FIRST_START_H

#include <stdbool.h>

#include "base/err.h"
#include "base/log.h"
#include "node/config.h"
#include "store/store.h"

/* The names of the cluster and of the node that the directory is of; "" where it does not say. */
struct first_names {
    char cluster[STORE_NAME_BYTES], node[STORE_NAME_BYTES];
    bool joins; /* it has a token, and is to join a cluster when it is started */
};
/* Errors: CORRUPT, VERSION, IO. There need be no directory. */
enum err first_names_read(const char *data_dir, struct first_names *out, struct why *why);

/* Make the directory of a new cluster whose only member is the node of this configuration, with an
 * invitation for the others (may be NULL). keys: the hash of its public key, if it has one.
 * Errors: EXISTS, with the directory there already; IO, NO_SPACE, INVALID. */
enum err first_found(const struct config *config, const struct membership_invitation *invitation,
                     struct buffer *keys, struct why *why);

/* Make the directory of a node that is to join a cluster. token: as `moonkeeper invite` prints it
 * (rights/token.h). name: of the node; NULL: the cluster gives it one. Errors: as above. */
enum err first_expect(const char *data_dir, const char *token, const char *name, struct why *why);

/* Join, now: ask the nodes that the token names until one lets this one in, however long that takes.
 * Errors: DENIED, CONFLICT, NOT_FOUND, TOO_LARGE and the like, which asking again would not change; IO. */
enum err first_join(const struct config *config, const struct log *log, struct why *why);

/* Uses an invitation to fetch and persist the current members and keys for a stopped member. Tries
 * each node in the token once. Errors: LOCKED (the node is running), NOT_FOUND (not a member),
 * WRONG_CLUSTER, UNREACHABLE, and those of first_join(). */
enum err first_refresh(const struct config *config, const char *token, struct why *why);

#endif
