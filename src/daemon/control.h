/* Test-only MessagePack-RPC socket in the data directory, enabled by `start --test-control` and
 * accessible only to the node's user.
 *
 * It implements the "control" methods in src/scenario/target.h, plus "events". That call never
 * returns; each hook event is sent as an "event" notification with [time_us (CLOCK_BOOTTIME), name,
 * term, fields]. */
#ifndef MK_DAEMON_CONTROL_H
#define MK_DAEMON_CONTROL_H

#include "base/err.h"
#include "base/log.h"
#include "config/config.h"
#include "node/node.h"
#include "os/loop.h"
#include "script/script.h"

#define DAEMON_CONTROL_SOCKET "control"

struct daemon_control;

struct daemon_control_options {
    struct loop *loop;
    const struct clock_port *clock;
    const char *data_dir;
    struct node *node;
    struct script_host *host;
    const struct log *log;
};

/* Errors: same as address_listen(). */
enum err daemon_control_open(const struct daemon_control_options *options,
                             struct daemon_control **out, struct errmsg *errmsg);
/* Call after the script thread has stopped and before freeing the node. Accepts NULL. */
void daemon_control_close(struct daemon_control *c);

/* node_observer callbacks. Both accept NULL. */
void daemon_control_applied(struct daemon_control *c, struct raft_pos pos,
                            const struct entry *entry);
void daemon_control_event(struct daemon_control *c, const char *name, raft_term term,
                          struct bytes fields);

#endif
