/* Handlers for inter-node calls (mk.cluster.handle). A node has at most one handler per topic. Each
 * call runs as a task in the handler's app and is canceled when the caller's deadline expires. */
#ifndef MK_SCRIPT_CALLS_HANDLER_H
#define MK_SCRIPT_CALLS_HANDLER_H

#include <lua.h>
#include <sys/queue.h>

#include "script/core/inbox.h"
#include "script/core/location.h"
#include "script/tasks/deadlines.h"

struct app;
struct handler;
struct script_host;
struct task;

#define HANDLER_TYPE "moonkeeper.handler"

/* A queued or running call. */
struct handler_call {
    STAILQ_ENTRY(handler_call) waiting; /* in the inbox */
    LIST_ENTRY(handler_call) link;      /* in host->calls while running */
    struct script_host *host;
    struct script_call request; /* holds a reference to the payload until the task starts */
    struct task *task;          /* NULL until the call has started */
    struct deadline deadline;   /* cancels the task when the caller times out */
};
LIST_HEAD(call_list, handler_call);

struct handler {
    struct app *app; /* NULL after removal */
    char topic[SCRIPT_TOPIC_MAX];
    struct task_location origin;
    uint64_t work_id; /* exclusive work of its calls; see tasks/exclusive.h */
    LIST_ENTRY(handler) link;
};
LIST_HEAD(handler_list, handler);

/* Registers the function on top of the stack, replacing the app's previous handler for the topic.
 * Stack: [-1, +1 (handler userdata)]. Raises: topic owned by another app, out of memory. */
struct handler *handler_add(lua_State *L, const char *topic);
/* Removes a handler. Running calls are not affected. */
void handler_remove(lua_State *L, struct handler *handler);
/* Drops the app's handlers and calls without replying. Called before closing its Lua state. */
void handlers_drop_all(struct app *app);

/* Allocates a call and acquires a reference to the payload. [any thread] */
struct handler_call *call_new(const struct script_call *request);
void call_free(struct handler_call *call);
/* Starts the calls received from the inbox. */
void calls_start_queued(struct script_host *host, struct call_items *items);
/* Drops the calls that are still in the inbox, without replying. */
void calls_close(struct script_host *host);

#endif
