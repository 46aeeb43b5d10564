/* Implements the RPC methods that inspect the script host, such as app_tasks, app_logs and hooks.
 * They arrive on the script thread as calls between nodes, with the topic SCRIPT_INSPECT_PREFIX plus
 * the method name. */
#ifndef MK_SCRIPT_CALLS_INSPECT_H
#define MK_SCRIPT_CALLS_INSPECT_H

#include "script/core/host.h"

/* Returns true if the topic has the reserved prefix. Such a call comes to inspect_call() only if
 * neither a handler nor a console takes it. */
bool inspect_owns_topic(const char *topic);

/* Appends the result of a call whose payload is the method's parameter list. Errors: INVALID,
 * NOT_FOUND, BUSY (the app manager is still starting). */
enum err inspect_call(struct script_host *host, const struct script_call *call, struct buffer *out,
                      struct errmsg *errmsg);

#endif
