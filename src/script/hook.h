/* Hooks: functions of scripts that are called for events.
 *
 * The calls of one hook run one after the other, in the order of the events. Calls of different
 * hooks run concurrently, as tasks; they start by priority, then in the order of registration.
 * Events wait in a bounded queue of each hook. Commits wait in the feed (feed.h), where each hook
 * has a position.
 *
 * A hook is a userdata, anchored in the registry until it is removed and its last call has ended.
 * A while_leader (lead.h) is a hook too: it has a name, a state and figures like the others. */
#ifndef MK_SCRIPT_HOOK_H
#define MK_SCRIPT_HOOK_H

#include "base/histogram.h"
#include "script/host.h"
#include "script/task.h"

#define HOOK_TYPE "moonkeeper.hook"
enum { HOOK_UV_FUNCTION = 1, HOOK_UV_ASKER, HOOK_UV_COUNT = 2 };

/* An event on its way to several hooks; the host's thread only. */
struct queued_event {
    uint32_t references;
    uint64_t at_us; /* of this host's clock */
    struct script_event *event;
};

enum hook_state { HOOK_ON, HOOK_TRIPPED, HOOK_OFF };
enum hook_kind { HOOK_EVENT, HOOK_COMMIT, HOOK_LEAD };

enum { HOOK_DURATIONS = 256, HOOK_FAILURES_TO_TRIP = 10, HOOK_TRIP_US = 60000000 };

struct hook_spec {
    const char *event;
    const char *name; /* NULL: the host chooses one */
    lua_Integer priority;
    bool once;
    bool replay;
    uint64_t from_index; /* commits: begin there; 0: with the next one */
    uint64_t timeout_us;
    struct task *owner; /* removed when this task ends; NULL: the app's */
};

struct hook {
    struct app *app;
    char event[sizeof((struct script_event *)0)->name];
    char name[SCRIPT_NAME_MAX];
    char where[TASK_WHERE_MAX]; /* of its calls: "hook commit/audit" */
    enum hook_kind kind;
    enum hook_state state;
    bool removed;
    bool once;
    bool unnamed; /* the host has chosen its name */
    bool replay;
    lua_Integer priority;
    uint64_t order;
    uint64_t timeout_us;
    uint64_t from_index;
    struct task *owner;
    TAILQ_ENTRY(hook) link;
    TAILQ_ENTRY(hook) due_link;
    struct hook *takes_over; /* during a reload: the old hook that it replaces */
    bool due;                /* on host->due_hooks */

    struct queued_event **queue; /* a ring */
    uint32_t queue_head;
    uint32_t queue_count;
    uint32_t queue_capacity;
    size_t queue_bytes; /* of their fields */
    uint64_t dropped;
    struct task *call; /* that runs now */
    uint64_t call_began_us;
    struct deadline timeout;

    struct feed_place place; /* HOOK_COMMIT */
    struct lead lead;        /* HOOK_LEAD */

    uint64_t calls;
    uint64_t errors;
    uint64_t killed;
    uint32_t failures; /* in a row */
    uint64_t trip_us;  /* how long the next trip lasts */
    struct deadline trip;
    uint32_t durations_us[HOOK_DURATIONS]; /* of the last calls, a ring */
    struct histogram durations;            /* of all */
};

/* Once per state. Stack: [-0, +0]. Raises: out of memory. */
void hooks_open(lua_State *L);

/* Register the function on top of L: [-1, +1 (the hook)]. Raises: out of memory. */
struct hook *hook_add(lua_State *L, const struct hook_spec *spec, enum hook_kind kind);
void hook_remove(struct hook *hook);
void hook_enable(struct hook *hook, bool on);
/* Remove the hooks that belong to this task: it has ended. */
void hooks_remove_of(const struct task *owner);
/* Does any hook belong to this task? */
bool hook_has_owner(const struct task *owner);

/* Push the hook, until it is removed and its last call has ended; else nil, and false.
 * Stack: [-0, +1]. */
bool hook_push(lua_State *L, const struct hook *hook);

/* Have hook_next() called from the host's loop: calls are started from there, never from inside
 * Lua. */
void hook_wake(struct hook *hook);
/* After a reload: begin to call a hook of the new generation. It takes over the waiting events of
 * old, the old generation's hook of the same name; NULL: none. The app is no longer staged. */
void hook_go_live(struct hook *hook, struct hook *old);
/* The list with the hooks of an app: the host's, or the app's own while it is staged. */
struct hook_list *hooks_of(struct app *app);
/* Start the next call if an event waits. Frees a removed hook: do not use it afterwards. */
void hook_next(struct hook *hook);
/* A call has ended: task->ended of the tasks of hooks. Counts, trips, goes on. */
void hook_ended(struct task *task);
/* Let a removed hook without a call be collected. */
void hook_release(struct hook *hook);
/* Take the first waiting event, with its reference. NULL: there is none. */
struct queued_event *hook_take(struct hook *hook);
void queued_event_release(struct queued_event *queued);

/* The hook call that this task is part of; the owner of that task is the hook. NULL: none. */
const struct task *hook_call_of(const struct task *task);

/* Number an event and deliver it to all its hooks; takes it over. */
void hooks_deliver(struct script_host *host, struct script_event *event_take);
/* Deliver an event of the host's own, now. */
void hooks_tell(struct script_host *host, const char *name, struct bytes fields);

uint64_t hook_p99_us(const struct hook *hook);
/* How many events, or applied commits, wait for this hook. */
uint64_t hook_lag(const struct hook *hook);
const char *hook_state_name(enum hook_state state);
/* All hooks of an app whose state is about to be closed. */
void hooks_drop_all(struct app *app);

/* Gives hook->call the permissions of the task that registered the hook. Stack: [-0, +0]. */
void hook_restrict_call(lua_State *L, struct hook *hook);

#endif
