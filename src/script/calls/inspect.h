/* Implements the RPC methods app_tasks, app_logs and log_level on the script thread. They arrive as
 * calls between nodes, with the topic SCRIPT_INSPECT_PREFIX plus the method name. */
#ifndef MK_SCRIPT_CALLS_INSPECT_H
#define MK_SCRIPT_CALLS_INSPECT_H

#include "script/core/host.h"

bool inspect_owns_topic(const char *topic);

/* Appends the result of a call whose payload is the method's parameter list. Errors: INVALID,
 * NOT_FOUND. */
enum err inspect_call(struct script_host *host, const struct script_call *call, struct buffer *out,
                      struct errmsg *errmsg);

#endif
