/* Logs the bugs of users' state machines (ERR_MACHINE_ERROR), and reports them as health problems.
 * These records are local to the node. Private to src/node. */
#ifndef MK_NODE_CORE_MACHINE_ERRORS_H
#define MK_NODE_CORE_MACHINE_ERRORS_H

#include "base/log_limit.h"
#include "machine/machine.h"
#include "script/script.h"
#include "wire/problem.h"

struct node;

struct machine_record {
    char machine[MACHINE_NAME_BYTES_MAX + 1];
    char app[SCRIPT_NAME_MAX]; /* The app that has last loaded it on this node, or empty. */
    struct errmsg error;       /* The latest error, or empty. */
    uint64_t error_us;
    uint64_t source_hash; /* Hash of the version that had the error. */
    struct log_limit log;
};

struct machine_errors {
    struct machine_record *list;
    size_t count, capacity;
};

void machine_errors_close(struct node *n);
/* Records that an app has loaded a state machine. */
void machine_errors_set_app(struct node *n, const char *machine, const char *app);
/* Records the failure of the last call of an installed state machine, and adds the source line
 * of the error to errmsg. */
void machine_errors_add(struct node *n, struct bytes machine, struct errmsg *errmsg);
void machine_errors_check_health(struct node *n, struct problems *out);

#endif
