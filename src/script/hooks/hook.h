/* Hooks: script callbacks for events.
 *
 * Calls of one hook run sequentially in event order. Calls of different hooks run as concurrent
 * tasks, started by priority and then by registration order, except for state events (states.h).
 *
 * This file has what all hooks share. Each kind has its own structure and states: event hooks
 * (event_hook.h), commit hooks (commit_hook.h) and leader-only work (lead/lead.h).
 *
 * A hook is identified across generations of its app by its event and name. An unnamed hook that the
 * app declares is named after its position among such hooks, as in "#2".
 *
 * A hook is a userdata, anchored in the registry until it is released. It passes through these stages:
 *
 *   staged    Its app is loading beside an earlier generation, and it receives nothing yet.
 *   active    It is on host->hooks. The hooks of an app that is not staged begin here.
 *   removed   It receives nothing more, but its last call may still be running.
 *   released  That call has finished, and the hook can be garbage collected.
 *
 * invariants.c states which combinations of the fields of a hook exist. */
#ifndef MK_SCRIPT_HOOKS_HOOK_H
#define MK_SCRIPT_HOOKS_HOOK_H

#include "base/histogram.h"
#include "script/core/hook_lists.h"
#include "script/hooks/commit_hook.h"
#include "script/hooks/event_hook.h"
#include "script/hooks/failures.h"
#include "script/tasks/open_calls.h"
#include "script/tasks/task.h"

#define HOOK_TYPE "moonkeeper.hook"

/* The user values of a hook's userdata. */
enum {
    HOOK_UV_FUNCTION = 1,
    HOOK_UV_PRINCIPAL, /* task.principal of the task that registered it, or nil */
    HOOK_UV_ON_GAP,    /* the on_gap function of a commit hook, or nil */
    HOOK_UV_BATCH,     /* the list that the running call has received, if it has several entries */
    HOOK_UV_COUNT = HOOK_UV_BATCH,
};

enum hook_state { HOOK_ON, HOOK_OFF };
enum hook_kind { HOOK_EVENT, HOOK_COMMIT, HOOK_LEAD };

enum { HOOK_DURATIONS = 256 };
enum { HOOK_EVENT_MAX = sizeof((struct script_event *)0)->name };

struct hook_spec {
    const char *event;
    const char *name; /* NULL to generate a name */
    lua_Integer priority;
    bool once;   /* remove the hook after its first successful call */
    bool replay; /* see struct event_hook */
    enum event_group group;
    uint64_t from_index; /* first commit to deliver; 0 for the next commit */
    struct commit_filter filter;
    commit_fields fields;
    uint32_t batch_max; /* entries per call; 0 to pass one entry instead of a list */
    uint64_t timeout_us;
    struct task *owner; /* task that bounds the hook's lifetime; NULL if app-owned */
};

struct hook {
    struct app *app;
    int anchor;         /* registry reference to the hook, or LUA_NOREF once it is released */
    bool has_principal; /* see HOOK_UV_PRINCIPAL */
    char event[HOOK_EVENT_MAX];
    char name[SCRIPT_NAME_MAX];
    char where[TASK_WHERE_MAX];  /* task label, e.g. "hook commit/audit" */
    struct task_location origin; /* the line that registered the hook */
    enum hook_kind kind;
    enum hook_state state; /* HOOK_OFF after its removal or LEAD_STOP */
    bool removed;
    bool once;
    bool unnamed;     /* name was generated */
    bool is_declared; /* part of a version; see is_declaring in struct task */
    lua_Integer priority;
    uint64_t order;      /* number of its registration in this host */
    uint64_t timeout_us; /* 0 for no limit */
    struct task *owner;  /* see struct hook_spec */
    uint64_t work_id;    /* exclusive work of its calls; see tasks/exclusive.h */
    TAILQ_ENTRY(hook) link;
    TAILQ_ENTRY(hook) due_link;
    bool due; /* on host->due_hooks */

    struct task *call; /* running call, or NULL */
    uint64_t call_start_us;
    struct deadline timeout;
    char open_call[OPEN_CALL_TEXT_BYTES]; /* explanation of the last timeout, or empty */
    bool had_returned;     /* at the last timeout, the call was only waiting for its children */
    struct deadline retry; /* set during the backoff after a call that did not succeed */

    /* Only the part for the hook's kind is in use. The others stay zeroed, so a loop over all hooks
     * may read them. */
    struct event_hook events;   /* HOOK_EVENT */
    struct commit_hook commits; /* HOOK_COMMIT */
    struct lead lead;           /* HOOK_LEAD */

    uint64_t calls;
    uint64_t errors;
    uint64_t killed;
    uint64_t error_reports; /* changes whenever failures.message may have */
    struct hook_failures failures;
    uint32_t durations_us[HOOK_DURATIONS]; /* ring buffer of recent call durations */
    struct histogram durations;            /* all call durations */
};

/* Initializes hook support in a Lua state. Stack: [-0, +0]. Raises: out of memory. */
void hooks_open(lua_State *L);

/* Registers the function on top of the stack, and removes any hook of the app with the same event
 * and name. Stack: [-1, +1 (hook)]. Raises: out of memory. */
struct hook *hook_add(lua_State *L, const struct hook_spec *spec, enum hook_kind kind);
/* Ends the delivery to a hook. hook_dispatch() releases it once its last call finishes. Does
 * nothing if it has already been removed. */
void hook_remove(struct hook *hook);
/* Sets the name, and the task label that contains it. */
void hook_set_name(struct hook *hook, const char *name);
/* Lets the hooks that a task owns so far belong to the app. */
void hooks_disown(const struct task *owner);
/* Interrupts the running call, if any, after at most this time. */
void hook_limit_call(struct hook *hook, uint64_t duration_us);

/* Pushes the hook. If it has been released, pushes nil and returns false. Stack: [-0, +1]. */
bool hook_push(lua_State *L, const struct hook *hook);

/* Activates the staged hooks of an app, which must have become live. Each inherits the events and
 * counters of the hook with the same name in `old`, the previous generation, which may be NULL. */
void hooks_activate(struct app *app, struct app *old);
/* Returns true if the state and the phase of the hook's app let it start a call. */
bool hook_can_dispatch(const struct hook *hook);
/* Starts the next call if the hook has work and no call is running. Releases a removed hook
 * instead. */
void hook_dispatch(struct hook *hook);
/* Returns true if the hook's calls are repeated until they succeed. */
bool hook_is_repeated(const struct hook *hook);
/* Starts a call. `start` runs under app_protect() with `arg`, and must end with hook_spawn_call(). */
void hook_invoke(struct hook *hook, lua_CFunction start, void *arg);
/* Creates hook->call from the function and its argument on top of the stack, as task_spawn() does.
 * Raises: out of memory. */
void hook_spawn_call(lua_State *L, struct hook *hook);
/* Completion callback for hook tasks. Updates statistics, and schedules the next call. */
void hook_on_call_finished(struct task *task);
/* Unanchors a removed, idle hook so that it can be garbage collected. */
void hook_release(struct hook *hook);

/* Returns the 99th percentile of the last HOOK_DURATIONS call durations, or 0 if there are none. */
uint64_t hook_p99_us(const struct hook *hook);
/* Returns the number of events or commits pending for this hook. */
uint64_t hook_lag(const struct hook *hook);
const char *hook_state_name(enum hook_state state);
/* Drops all hooks of an app before its Lua state is closed. */
void hooks_drop_all(struct app *app);

/* Gives hook->call the permissions of the task that registered the hook. Stack: [-0, +0]. */
void hook_restrict_call(lua_State *L, struct hook *hook);

#endif
