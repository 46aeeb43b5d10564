/* Ownership of the sockets that scripts open through port/sockets.h. Each socket belongs to a task
 * or an app, and is closed when its owner finishes. Lua refers to a socket by its ID, so the time at
 * which a socket closes does not depend on the garbage collector. */
#ifndef MK_SCRIPT_TASKS_SOCKET_H
#define MK_SCRIPT_TASKS_SOCKET_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "port/sockets.h"

struct app;
struct task;

struct script_socket {
    uint64_t id;
    struct app *app;
    struct task *owner; /* NULL if owned by the app */
    void *handle;
    uint64_t until_us; /* end of the leases under which data was last sent, or UINT64_MAX */
    LIST_ENTRY(script_socket) link;
};
LIST_HEAD(script_socket_list, script_socket);

/* Registers a socket and takes ownership of the handle. If owner is NULL, the app owns it. */
struct script_socket *script_socket_add(struct app *app, struct task *owner, void *handle_take);
/* Returns NULL if the socket has been closed. */
struct script_socket *script_socket_find(const struct app *app, uint64_t id);

/* What happens to data that the peer has not acknowledged. */
enum script_socket_end {
    SOCKET_END_NORMAL, /* It is delivered until until_us. */
    SOCKET_END_STOPPED, /* It is discarded if it was sent under a lease, which may be released next. */
    SOCKET_END_ABORT, /* It is discarded. */
};
/* Closes and frees a socket. */
void script_socket_close(struct script_socket *s, enum script_socket_end end);
/* Returns how a task closes a socket: SOCKET_END_STOPPED if it is NULL, canceled or killed. */
enum script_socket_end script_socket_end_for(const struct task *task);
/* Closes the sockets of a finished task. */
void script_socket_close_by_task(struct task *owner);
/* Aborts the sockets of a task and its descendants. */
void script_socket_abort_under(const struct task *root);
void script_socket_close_by_app(struct app *app);

#endif
