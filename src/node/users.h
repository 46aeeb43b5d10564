/* Whose token is it? The users are replicated state, of the machine mk.users; here is a copy to look
 * a token up in, which is read again after that has changed. Private to this folder. */
#ifndef MK_NODE_USERS_H
#define MK_NODE_USERS_H

#include "base/bytes.h"
#include "base/log.h"
#include "rights/rights.h"

struct node;
struct known_user;
struct machine_command;

struct users {
    bool is_current;
    uint64_t changes;    /* how often somebody may have changed since the process began */
    struct buffer pages; /* answers of the machine, which all points into */
    struct known_user *all;
    uint32_t count;
};

void users_close(struct node *n);
/* Like user_may_ask(), but also enforces the prefixes that scripts have protected. */
enum err users_authorize(struct node *n, const struct user *user, const struct machine_question *q,
                         struct why *why);
/* Notifies kv of a successful "add" or "remove" command of the users machine, as part of the same
 * log entry, so that a removed user's leases are revoked. Errors: IO, as for machines_apply(). */
enum err users_update_leases(struct node *n, const struct machine_command *applied,
                             struct why *why);
/* May this question, which has waited, still be asked? id: the name of a user, the hash of its token, or
 * that of a member's key. Errors: DENIED. */
enum err users_may_still_ask(struct node *n, struct bytes id, const struct machine_question *q,
                             struct why *why);
/* This machine's state has changed; empty: perhaps that of each. */
void users_machine_changed(struct node *n, struct bytes machine);
/* Returns the log field that names the user responsible for a change. An empty name stands for a
 * member's host or a script. */
struct log_field users_log_actor(struct bytes name);
/* Logs a successfully applied command if it belongs to the users state machine. */
void users_log_change(struct node *n, const struct machine_command *command, struct bytes actor);
/* Finds a user by name. out is valid until the user table changes.
 * Errors: as node_find_user(). */
enum err users_find_by_name(struct node *n, struct bytes name, struct user *out, struct why *why);

#endif
