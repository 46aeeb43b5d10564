#include "script/tasks/socket.h"

#include <stddef.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "script/tasks/task.h"

enum { DRAIN_US = 10000000, POLL_US_MIN = 1000, POLL_US_MAX = 50000 };

struct script_socket *script_socket_add(struct app *app, struct task *owner, void *handle_take)
{
    struct script_socket *s = NEW(struct script_socket);
    *s = (struct script_socket){.id = ++app->socket_ids,
                                .app = app,
                                .owner = owner,
                                .handle = handle_take,
                                .until_us = UINT64_MAX};
    LIST_INSERT_HEAD(&app->sockets, s, link);
    app->sockets_count++;
    if (owner != NULL) {
        owner->has_opened_socket = true;
    }
    return s;
}

struct script_socket *script_socket_find(const struct app *app, uint64_t id)
{
    struct script_socket *s;
    LIST_FOREACH (s, &app->sockets, link) {
        if (s->id == id && !s->is_draining) {
            return s;
        }
    }
    return NULL;
}

/* Closes the handle and frees s. If `resets` is set, the connection is reset and its data is
 * discarded. */
static void free_socket(struct script_socket *s, bool resets)
{
    struct script_host *host = s->app->host;
    host->options.sockets->close(s->handle, resets);
    deadline_clear(&host->deadlines, &s->poll);
    LIST_REMOVE(s, link);
    s->app->sockets_count--;
    free(s);
}

static bool is_drained(const struct script_socket *s)
{
    return s->app->host->options.sockets->is_drained(s->handle);
}

/* The kernel has no event for an acknowledgment, so a draining socket is polled. */
static void schedule_poll(struct script_socket *s)
{
    struct script_host *host = s->app->host;
    s->poll_us = min_u64(max_u64(2 * s->poll_us, POLL_US_MIN), POLL_US_MAX);
    deadline_set(&host->deadlines, &s->poll, min_u64(host_now_us(host) + s->poll_us, s->until_us));
}

static void on_poll(struct deadline *d)
{
    struct script_socket *s =
        (struct script_socket *)((char *)d - offsetof(struct script_socket, poll));
    struct task *owner = s->owner;
    bool is_done = is_drained(s);
    if (!is_done && host_now_us(s->app->host) < s->until_us) {
        schedule_poll(s);
        return;
    }
    free_socket(s, !is_done);
    if (owner != NULL) {
        task_try_finish(owner);
    }
}

void script_socket_abort(struct script_socket *s)
{
    struct script_host *host = s->app->host;
    if (s->is_draining) {
        /* The owner may be waiting for this socket, and finishing it here could free a task that
         * the caller still uses. With its time used up, the socket is freed by an immediate poll
         * instead. */
        s->until_us = 0;
        deadline_set(&host->deadlines, &s->poll, host_now_us(host));
    } else {
        free_socket(s, true);
    }
}

bool script_socket_close(struct script_socket *s, bool is_interrupted)
{
    if (is_interrupted && s->has_leased_data) {
        free_socket(s, true);
        return true;
    }
    if (is_drained(s)) {
        free_socket(s, false);
        return true;
    }
    /* Only data that was sent under a lease holds up the owner. The app takes over any other
     * socket. */
    if (!s->has_leased_data) {
        s->owner = NULL;
    }
    s->is_draining = true;
    s->until_us = min_u64(s->until_us, host_now_us(s->app->host) + DRAIN_US);
    s->poll.fire = on_poll;
    schedule_poll(s);
    return s->owner == NULL;
}

bool script_socket_close_by_task(struct task *owner)
{
    if (!owner->has_opened_socket) {
        return true;
    }
    bool is_interrupted = owner->canceled != ERR_OK || owner->outcome == TASK_WAS_KILLED;
    bool is_done = true;
    for (struct script_socket *s = LIST_FIRST(&owner->app->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        if (s->owner != owner) {
            continue;
        }
        if (s->is_draining) {
            is_done = false;
        } else {
            is_done &= script_socket_close(s, is_interrupted);
        }
    }
    return is_done;
}

void script_socket_abort_under(const struct task *root)
{
    for (struct script_socket *s = LIST_FIRST(&root->app->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        if (task_is_within(s->owner, root)) {
            script_socket_abort(s);
        }
    }
}

void script_socket_close_by_app(struct app *app)
{
    for (struct script_socket *s = LIST_FIRST(&app->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        /* The kernel may deliver the rest, unless it is incomplete or was sent under a lease. */
        free_socket(s, s->is_sending || (!is_drained(s) && s->has_leased_data));
    }
}
