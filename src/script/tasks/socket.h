/* Ownership of the sockets that scripts open through port/sockets.h. Each socket belongs to a task
 * or an app, and is closed when its owner finishes. Lua refers to a socket by its ID, so the time at
 * which a socket closes does not depend on the garbage collector.
 *
 * A closed socket drains until the peer has acknowledged its data, and is reset if that takes too
 * long. If the data was sent under a lease, the owner does not finish until then. The lease is
 * therefore never released while the kernel is still sending. */
#ifndef MK_SCRIPT_TASKS_SOCKET_H
#define MK_SCRIPT_TASKS_SOCKET_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "port/sockets.h"
#include "script/debug/action.h"
#include "script/tasks/deadlines.h"

struct app;
struct task;

struct script_socket {
    uint64_t id;
    struct app *app;
    struct task *owner; /* NULL if owned by the app */
    void *handle;
    char address[ACTION_SUBJECT_MAX]; /* for display */
    bool has_leased_data;             /* the last send was governed by a lease */
    bool is_sending;                  /* the kernel has accepted only a part of the last send */
    uint64_t until_us; /* time at which unacknowledged data is discarded, or UINT64_MAX */
    bool is_datagram;
    bool is_draining; /* it has been closed, and Lua can no longer refer to it */
    uint64_t poll_us; /* while draining: the time between two checks */
    struct deadline poll;
    LIST_ENTRY(script_socket) link;
};
LIST_HEAD(script_socket_list, script_socket);

/* Registers a socket and takes ownership of the handle. If owner is NULL, the app owns it. */
struct script_socket *script_socket_add(struct app *app, struct task *owner, void *handle_take);
/* Returns NULL if the socket has been closed. */
struct script_socket *script_socket_find(const struct app *app, uint64_t id);

/* Resets a socket and discards its data. May free s. */
void script_socket_abort(struct script_socket *s);
/* Starts to drain a socket. If the task that has used it was interrupted, a socket that has sent
 * under a lease is aborted instead, so that the peer does not take its data for complete. Returns
 * false if the owner must wait for the socket. May free s. */
bool script_socket_close(struct script_socket *s, bool is_interrupted);
/* Closes the sockets of a finished task. Returns false while the task must wait for one. */
bool script_socket_close_by_task(struct task *owner);
/* Aborts the sockets of a task and its descendants. */
void script_socket_abort_under(const struct task *root);
/* Frees all sockets without waiting. */
void script_socket_close_by_app(struct app *app);

#endif
