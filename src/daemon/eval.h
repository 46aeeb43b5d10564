/* Evaluates Lua code on the script thread for tests (see daemon/control.h). */
#ifndef MK_DAEMON_EVAL_H
#define MK_DAEMON_EVAL_H

#include "net/rpc/server.h"
#include "os/loop.h"
#include "script/script.h"

struct daemon_eval;

struct daemon_eval *daemon_eval_new(struct loop *loop, struct script_host *host);
/* Fails pending calls with SHUTDOWN. The script thread must have stopped, but the host may still
 * exist. Accepts NULL. */
void daemon_eval_free(struct daemon_eval *d);

/* Evaluates params, [source, arguments...], and replies with an array of results. */
void daemon_eval_submit(struct daemon_eval *d, struct rpc_call *call, struct bytes params);

#endif
