/* Requests from scripts to the node. */
#ifndef MK_SCRIPT_TASKS_REQUEST_H
#define MK_SCRIPT_TASKS_REQUEST_H

#include "script/core/host.h"

/* Sends an internal request that no task waits for, and returns its ID. Consumes params, a
 * MessagePack array. */
uint64_t request_send(struct script_host *host, const char *method, struct buffer *params);
/* Returns a nonzero ID for an internal request that no task waits for. */
uint64_t request_internal_id(struct script_host *host);

/* Sends a request and blocks the current task until the reply arrives. The Lua caller receives the
 * result, or nil and an error. Consumes params. Call task_require_waitable() first, and do not call
 * anything that can raise an error in between. Use only as `return request_wait(...)`. */
int request_wait(lua_State *L, const char *method, struct buffer *params);
/* Like request_wait(), but see value_limits.keeps_values_encoded. */
int request_wait_records(lua_State *L, const char *method, struct buffer *params);
/* Like request_wait(), but continues in k, which finds the undecoded reply in the task. */
int request_wait_then(lua_State *L, const char *method, struct buffer *params, lua_KFunction k);

/* Appends `words` and then the subject, with the app's secrets masked, to the label of a call. */
void request_add_to_label(const struct app *app, const char *words, const char *subject,
                          struct call_label *label);

/* The individual steps of request_wait(), for requests to ports. request_begin() returns an ID for
 * script_host_reply(), or 0 if the app or the user has reached a limit on pending requests.
 * request_await() blocks until the reply or until_us, then continues in k. Nothing may raise
 * between the two calls. */
uint64_t request_begin(lua_State *L, struct request_cost cost);
int request_await(lua_State *L, uint64_t until_us, lua_KFunction k);
/* Pushes the result or nil, err, and returns the count. Raises an error if the task was canceled.
 * Stack: [-0, +1 or +2]. */
int request_result(lua_State *L);
/* A continuation for a request without a result. Returns true, or nil and an error. */
int request_on_done(lua_State *L, int status, lua_KContext ctx);

/* Delivers a reply to the waiting task, which takes ownership of message and result. If no task
 * waits for the reply, returns false, and the caller keeps both. */
bool request_complete(struct script_host *host, uint64_t id, enum err err, char *message,
                      struct slice result);

#endif
