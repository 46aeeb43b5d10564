/* Provisions a data directory for the first node of a cluster or for a joining node.
 *
 * The "identity" file is written last, so an interrupted attempt has no effect. All functions
 * block. */
#ifndef MK_DAEMON_PROVISION_H
#define MK_DAEMON_PROVISION_H

#include <stdbool.h>

#include "base/err.h"
#include "base/log.h"
#include "config/config.h"
#include "store/store.h"

/* Names stored in a data directory; "" if unknown. */
struct provision_names {
    char cluster[STORE_NAME_BYTES], node[STORE_NAME_BYTES];
    bool joining; /* has a token and will join at startup */
};
/* Reads the names. A missing directory is not an error. Errors: CORRUPT, VERSION, IO. */
enum err provision_read_names(const char *data_dir, struct provision_names *out,
                              struct errmsg *errmsg);

/* Returns true if the data directory belongs to a node with the configured node and cluster names,
 * and that node has created its cluster. Does not lock the directory. */
bool provision_is_founder(const struct config *config);

/* Returns true if the data directory belongs to a node that has used this join token or is listed in
 * it. A token from `members replace` therefore does not match the replaced node. name may be NULL.
 * Does not lock the directory. */
bool provision_has_joined(const struct config *config, const char *token, const char *name);

/* Notes in the data directory, if possible, that the cluster has removed this member. */
void provision_record_removal(const struct fs_port *fs);
/* Errors: EXISTS if the data directory has such a note. */
enum err provision_check_not_removed(const char *data_dir, struct errmsg *errmsg);

/* Creates the data directory of a single-node cluster with an optional invitation. Appends the
 * node's key hash, if any, to key_hash. Errors: EXISTS if already initialized; IO, NO_SPACE,
 * INVALID. */
enum err provision_cluster(const struct config *config,
                           const struct membership_invitation *invitation, struct buffer *key_hash,
                           struct errmsg *errmsg);

/* Stores a join token from `moonkeeper invite` in a new data directory. If name is NULL, a
 * stored name is kept, or the cluster assigns one. *changed is false if both were already stored.
 * Errors: EXISTS if another name is stored and has not been tried; LOCKED if the node is running;
 * see also provision_cluster(). */
enum err provision_prepare_join(const char *data_dir, const char *token, const char *name,
                                bool *changed, struct errmsg *errmsg);

struct provision_token {
    const char *text;
    const char *name; /* Requested node name, or NULL. */
};
/* Joins the cluster through the nodes listed in the token, retrying transient errors indefinitely.
 * If token is NULL, uses the one stored by provision_prepare_join(). Errors: DENIED, CONFLICT,
 * NOT_FOUND, INVALID, VERSION, IO. */
enum err provision_join(const struct config *config, const struct provision_token *token,
                        const struct log *log, struct errmsg *errmsg);

/* Uses an invitation to fetch and persist the current members and keys for a stopped member. Tries
 * each node in the token once. Errors: LOCKED (the node is running), NOT_FOUND (not a member),
 * WRONG_CLUSTER, UNREACHABLE, or any error from provision_join(). */
enum err provision_refresh(const struct config *config, const char *token, struct errmsg *errmsg);

#endif
