#include "script/tasks/socket.h"

#include <stdlib.h>

#include "base/alloc.h"
#include "script/tasks/task.h"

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
        if (s->id == id) {
            return s;
        }
    }
    return NULL;
}

void script_socket_close(struct script_socket *s, enum script_socket_end end)
{
    struct script_host *host = s->app->host;
    uint64_t now_us = host_now_us(host), linger_us = UINT64_MAX;
    if (end == SOCKET_END_ABORT) {
        linger_us = 0;
    } else if (s->until_us != UINT64_MAX) {
        linger_us = end == SOCKET_END_NORMAL && s->until_us > now_us ? s->until_us - now_us : 0;
    }
    host->options.sockets->close(s->handle, linger_us);
    LIST_REMOVE(s, link);
    s->app->sockets_count--;
    free(s);
}

enum script_socket_end script_socket_end_for(const struct task *task)
{
    bool is_stopped = task == NULL || task->canceled != ERR_OK || task->closing || task->raising;
    return is_stopped ? SOCKET_END_STOPPED : SOCKET_END_NORMAL;
}

void script_socket_close_by_task(struct task *owner)
{
    if (!owner->has_opened_socket) {
        return;
    }
    for (struct script_socket *s = LIST_FIRST(&owner->app->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        if (s->owner == owner) {
            script_socket_close(s, script_socket_end_for(owner));
        }
    }
}

void script_socket_abort_under(const struct task *root)
{
    for (struct script_socket *s = LIST_FIRST(&root->app->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        const struct task *task = s->owner;
        while (task != NULL && task != root) {
            task = task->parent;
        }
        if (task != NULL) {
            script_socket_close(s, SOCKET_END_ABORT);
        }
    }
}

void script_socket_close_by_app(struct app *app)
{
    for (struct script_socket *s = LIST_FIRST(&app->sockets), *next; s != NULL; s = next) {
        next = LIST_NEXT(s, link);
        script_socket_close(s, SOCKET_END_STOPPED);
    }
}
