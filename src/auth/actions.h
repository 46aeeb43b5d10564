/* Recognizes the state machine commands that are administrative actions, for the audit trail.
 *
 * These are the commands that only an administrator may use, and kv commands that write a control
 * record, or that delete or conditionally change a key that requires "programs".
 * Other writes to such keys submit tasks, which is ordinary traffic. Likewise, all commands of
 * mk.jobs are actions, except for the submission of a task that runs a configured command. */
#ifndef MK_AUTH_ACTIONS_H
#define MK_AUTH_ACTIONS_H

#include "auth/permissions.h"

enum { ADMIN_ACTION_SUBJECT_BYTES_MAX = 255 }; /* The audit trail omits the rest of a subject. */

struct admin_action {
    bool is_administrative;
    /* The command only sets a control record, which every node adds to the event history. */
    bool is_control_record;
    struct bytes state;        /* state in that record; points into the request */
    struct bytes login;        /* the name that the owner claims, if any; points into the request */
    struct buffer description; /* completes the sentence "USER ..."; may be empty */
    struct buffer subject;     /* the affected keys or name; never a value, which may be secret */
    /* The command of a task, or the permissions of a user, which observers must not see. */
    const char *detail_name; /* NULL if there is no such detail */
    struct buffer detail;
    /* If not empty, the arguments to propose instead, in which the fields `user` and `at_ms` of
     * control records have been replaced. */
    struct buffer args;
};

/* Returns true for an unconditional kv `set` of a key that is not a control record. This most
 * frequent command is never an action, so the caller can skip admin_action_inspect(). */
bool admin_action_is_plain_write(const struct machine_request *q);
/* Inspects an authorized command. The caller closes out even on failure. Errors: DENIED if a user
 * other than an administrator writes a control record with the field is_forced; INVALID if a control
 * record could not be attributed to the user, or if the arguments are ambiguous. */
enum err admin_action_inspect(const struct user *u, const struct machine_request *q,
                              int64_t wall_ms, struct admin_action *out, struct errmsg *errmsg);
void admin_action_close(struct admin_action *a);
/* Returns the user's name, or a description that is not a valid name. */
struct bytes admin_action_user_name(const struct user *u);

#endif
