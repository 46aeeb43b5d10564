/* The roles of tasks. A task's role is chosen when it is spawned, and determines what the task owns and
 * how it ends. The scheduler decides by traits, which role.c assigns to the roles. */
#ifndef MK_SCRIPT_CORE_ROLE_H
#define MK_SCRIPT_CORE_ROLE_H

#include <stdint.h>

enum task_role {
    /* The host starts these. */
    TASK_MAIN,
    TASK_EVAL,
    TASK_SETTINGS, /* the handler that applies settings (apps/reconfigure.h) */
    TASK_HOOK,
    TASK_REPEATED_HOOK, /* a hook call that is repeated after an error in any of its tasks */
    TASK_LEAD,          /* a tenure of leader-only work */
    TASK_HANDLER,       /* serves mk.cluster.call */
    TASK_ROUTE,
    TASK_STREAM, /* a route that has lifted its time limit */

    /* Lua starts these. */
    TASK_HELPER,   /* serves the library, and keeps no call open */
    TASK_KEEPER,   /* a helper that owns the programs of a callback (exclusive.h) */
    TASK_READER,   /* captures a stream of a program, or passes it to on_output */
    TASK_WORK,     /* mk.task.spawn */
    TASK_CALLBACK, /* a call that the library makes for a timer, a monitor or a command */
    TASK_FIXTURE,  /* in a test, runs a mock, a fault or a monitor */
    TASK_TIMER,    /* starts the call of mk.timer.after */
    TASK_REPEATING_TIMER,
    TASK_SCOPE,
    TASK_MAP,        /* starts the calls of mk.task.map */
    TASK_MAP_CALL,   /* the function of mk.task.map, for one item */
    TASK_TIMEOUT,    /* the function of mk.task.with_timeout */
    TASK_LEASE,      /* the work under a lease, such as the function of mk.lock.with */
    TASK_RUN,        /* an attempt of a queue */
    TASK_SUPERVISED, /* the function of a singleton or a subscription */
    TASK_PREPARE,    /* the option `prepare` of a singleton */
    TASK_ROLES
};

enum task_trait {
    /* Its children, programs and sockets belong to the app instead. */
    TRAIT_ACTS_AS_APP = 1 << 0,
    /* It is started by Lua, so it has an origin. */
    TRAIT_SPAWNED = 1 << 1,
    /* It is the call of an event hook or a commit hook. */
    TRAIT_HOOK_CALL = 1 << 2,
    /* A reload lets it finish before the app stops. */
    TRAIT_DRAINED = 1 << 3,
    /* It is work: a parent with TRAIT_AWAITS_WORK waits for it before finishing. */
    TRAIT_WORK = 1 << 4,
    TRAIT_AWAITS_WORK = 1 << 5,
    /* Its on_finish runs as soon as its function has returned, before that wait. */
    TRAIT_REPLIES_EARLY = 1 << 6,
    /* An error that its function returns is raised; see failure_check_results(). */
    TRAIT_RAISES_RESULT = 1 << 7,
    /* It is a block, an owner or a scope. failure.h defines these terms. */
    TRAIT_BLOCK = 1 << 8,
    TRAIT_OWNER = 1 << 9,
    TRAIT_SCOPE = 1 << 10,
    /* The timers, or the hooks, that its descendants create end with it. */
    TRAIT_OWNS_TIMERS = 1 << 11,
    TRAIT_OWNS_HOOKS = 1 << 12,
    TRAIT_TIMER = 1 << 13,
    /* It is a call: its caller acts on its success, which requires all of its work to finish. */
    TRAIT_CALL = 1 << 14,
    /* It finishes only after all of its children, including helpers. */
    TRAIT_JOINS_ALL = 1 << 15,
    /* An error that its function returns cancels its children, as a raised one does. */
    TRAIT_STOPS_ON_RESULT = 1 << 16,
    /* It stops its repeating timers instead of waiting for them. */
    TRAIT_STOPS_TIMERS = 1 << 17,
    /* A long wait for its work is a warning in `status`; see open_calls.h. */
    TRAIT_WARNS_IF_OPEN = 1 << 18,
    /* Its first wait or its return starts the app, and its error fails the app. */
    TRAIT_STARTS_APP = 1 << 19,
    /* All hooks and work that it registers are part of the app's version, even after a wait. */
    TRAIT_DECLARES = 1 << 20,
    /* The host receives its error, as a joining task would. */
    TRAIT_JOINED_BY_HOST = 1 << 21,
    /* Its field `owner` is the hook that has started it. Lua never receives its results. */
    TRAIT_HAS_HOOK = 1 << 22,
    /* The hooks that it owns, and their calls, keep it running, as its work does. */
    TRAIT_AWAITS_HOOKS = 1 << 23,
    /* It holds a lease, which makes it exclusive work (exclusive.h). */
    TRAIT_HOLDS_LEASE = 1 << 24,
    /* It repeats until it is stopped, so stopping it drops no work. */
    TRAIT_REPEATS = 1 << 25,
    /* Its parent's function waits for its result. After a cancellation, only the outcome of its
     * deferred functions can fail that parent. */
    TRAIT_COLLECTED = 1 << 26,
    /* It serves a program of its parent, and its error belongs to that program. */
    TRAIT_SERVES_PROGRAM = 1 << 27,
    /* While its parent runs deferred functions, it is a part of them; see task_is_deferred_block(). */
    TRAIT_PART_OF_DEFERRED = 1 << 28,
    /* It runs a function of the script concurrently with its parent, and nothing supervises it. */
    TRAIT_BACKGROUND = 1 << 29,
    /* The library that has started it deals with its failure, so it never counts as a dead task. */
    TRAIT_CALLED_BY_LIBRARY = 1 << 30,
};

struct task_role_info {
    const char *kind; /* name in `moonkeeper apps tasks` */
    uint32_t traits;
};

extern const struct task_role_info task_roles[TASK_ROLES];

#endif
