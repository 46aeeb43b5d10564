/* Checks the fence of a command when the command is applied. Private to src/node.
 *
 * A fence without a key is a leadership token. A fence with a key belongs to a lock or singleton:
 * it is valid while the holder's key exists and was created at the index that the token names. The
 * leader resolves the key of a tenure before it appends the command (requests/tenures.h). */
#ifndef MK_NODE_APPLY_FENCE_CHECK_H
#define MK_NODE_APPLY_FENCE_CHECK_H

#include "auth/permissions.h"
#include "machine/machine.h"
#include "wire/entry.h"

struct node;

/* Returns ERR_OK if the origin has no fence or a valid one. Errors: FENCED; IO if the state machine
 * has run out of memory. */
enum err fence_check(struct node *n, const struct entry_origin *origin,
                     const struct machine_position *at, struct errmsg *errmsg);

/* Checks that a user may propose a command with this origin now. user is NULL for a script.
 * Errors: INVALID, DENIED. */
enum err fence_check_proposal(struct node *n, const struct entry_origin *origin,
                              const struct user *user, struct errmsg *errmsg);

#endif
