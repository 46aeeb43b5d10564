/* The inside of a script host: what its parts share. Included by the files of this folder only.
 *
 * One struct script_host has many struct app, an app is one lua_State; a struct task is a coroutine
 * in it. Exactly one task runs at a time: host->current. All Lua code of users runs in a task; the
 * app's main lua_State runs C functions only, always under app_protect(). */
#ifndef MK_SCRIPT_HOST_H
#define MK_SCRIPT_HOST_H

#include <lua.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/queue.h>

#include "base/log_limit.h"
#include "base/rng.h"
#include "lua/meter.h"
#include "script/deadlines.h"
#include "script/event_kinds.h"
#include "script/feed.h"
#include "script/handler.h"
#include "script/inbox.h"
#include "script/lead.h"
#include "script/memory.h"
#include "script/metric.h"
#include "script/process.h"
#include "script/request_table.h"
#include "script/script.h"

struct eval;
struct hook;
struct route;
struct served;
struct task;
struct queued_event;

LIST_HEAD(eval_list, eval);
LIST_HEAD(route_list, route);
LIST_HEAD(served_list, served);
TAILQ_HEAD(task_list, task);
TAILQ_HEAD(hook_list, hook);

enum { SCRIPT_RECENT = 64, SCRIPT_ALERTS = 16 };

/* A message of a script that `moonkeeper status` shows. */
struct alert {
    char name[SCRIPT_NAME_MAX]; /* "": none */
    char text[256];
};

/* Why a coroutine gave up the processor. Set by whoever yields, read by whoever resumed. */
enum yield_kind {
    YIELD_USER, /* coroutine.yield: to the coroutine.resume that resumed it */
    YIELD_WAIT, /* the task waits: to the scheduler, through all coroutines in between */
    YIELD_TURN, /* its slice is over: likewise */
    YIELD_KILL, /* its budget is over: likewise, and it is not resumed */
};

/* The state of an application's main chunk. */
enum app_state {
    APP_STARTING,
    APP_RUNNING, /* it waits, or has ended */
    APP_FAILED,
};

/* A reload replaces one generation of an application by the next: see reload.h. */
enum app_phase {
    APP_LIVE,
    APP_PAUSED, /* the old one: no new calls of its hooks, except while_leader */
    APP_ENDING, /* no new calls at all; its tasks are cancelled */
    APP_STAGED, /* the next one: only its main chunk runs, and what that waits for */
};

struct app {
    struct script_host *host;
    char *name;
    char *path;
    struct slice config; /* MessagePack map, or empty */
    lua_State *main;
    struct memory memory;
    struct log_limit failures; /* of app_protect() */
    struct task_list tasks;    /* all that have not ended, oldest first */
    struct task_list ends;     /* ended, but the script was not told yet: task_tell_end() */
    struct task *ends_reader;  /* the task that waits to be told; NULL: none */
    uint32_t tasks_count;
    uint32_t pooled; /* threads kept for the next task */
    uint64_t errors;
    uint64_t tasks_killed;
    enum app_state state;
    char *failure;   /* APP_FAILED: the error */
    char *traceback; /* APP_FAILED: of the error; may be NULL */
    bool main_ended;
    enum app_phase phase;
    struct hook_list staged_hooks; /* APP_STAGED: in place of the host's */
    uint32_t generation;           /* from 1 on */
    bool declared;                 /* it has called mk.config.declare() */
    bool declared_good;            /* and the configuration fitted that schema */
    bool lacks_settings;           /* a setting that it needs is missing */
    struct alert alerts[SCRIPT_ALERTS];
    char last_error[256]; /* the last reported error, with its place */
    uint64_t last_error_us;
    char *reload_error; /* why its last reload failed; NULL: it did not */
    uint64_t serial;    /* unique in this host */
    uint64_t began_seq; /* of the last event before it was loaded */
    bool metrics_full;  /* the warning of too many metrics was logged */
    bool ad_hoc;        /* made by the host for evaluations: a reload does not end it */
    TAILQ_ENTRY(app) link;
};
TAILQ_HEAD(app_list, app);

struct script_host {
    struct script_options options;
    char *node_id;
    char *node_addr;
    char *node_version;
    char *node_cluster;
    uint64_t started_us;

    struct app_list apps;
    struct hook_list hooks;     /* of all apps: priority desc, then order of registration */
    struct hook_list due_hooks; /* hook_next() has to look at these */
    uint64_t hooks_order;
    struct task_list ready;       /* tasks that can run, first come first served */
    struct task_list users_ready; /* ready tasks that serve clients with per-user limits */
    struct deadlines deadlines;
    struct inbox inbox;
    struct request_table requests; /* of tasks */
    uint64_t own_requests;         /* sent by the host itself */
    struct process_list processes; /* of all apps */
    uint64_t process_ids;
    uint64_t app_serials;
    struct metric_families metrics; /* of all apps */
    bool metrics_changed;           /* since they were published */
    struct eval_list evals;         /* under way */
    struct reload *reload;          /* under way; NULL: none */
    struct handler_list handlers;
    struct call_list calls; /* under way */
    struct route_list routes;
    uint64_t route_ids;
    struct served_list served;       /* requests under way */
    struct served *streams;          /* of these, answered in pieces, by number */
    struct served_items held_served; /* until their app has changed hands */
    struct feed feed;
    uint64_t event_seq;                                 /* of the last event told */
    struct queued_event *state_events[STATES_COUNT];    /* the last of each, for replay */
    struct queued_event *node_states[SCRIPT_PEERS_MAX]; /* likewise, of each node */
    uint32_t node_states_count;
    struct queued_event
        *recent[SCRIPT_RECENT]; /* a ring: for hooks that a main chunk registers late */
    uint64_t recent_count;      /* so far */
    uint64_t task_ids;

    /* What runs now, see preempt.h. running and tick are shared with a signal handler
     * on the same thread. */
    struct task *current;
    enum yield_kind yield;
    _Atomic(lua_State *) running;
    atomic_bool tick;
    /* The beginning of the slice, by the clock and in processor time. The latter is read only once
     * a tick needs it: it is a system call, and most slices end before a tick. */
    _Atomic uint64_t slice_at_us;
    _Atomic uint64_t slice_cpu_us;
    uint64_t slice_instructions; /* where there is no port */
    struct meter string_meter;   /* of the pattern that is being matched */

    struct script_view view; /* the host's copy, taken at the start of a run */
    struct leadership leadership;
    atomic_bool leader_work;
    bool shutting_down;
    struct deadline shutdown_deadline;
    atomic_bool shutdown_finished;

    uint64_t fail_after; /* for tests: struct memory's, of the next app */
    bool freeing;
    bool dead; /* the process has died: no code of scripts runs */
    /* In simulation, time stands still while scripts run. The time that they used is added up, and
     * the host then rests for as long. */
    uint64_t spent_us;
    uint64_t busy_until_us;
    uint64_t cursors; /* of commit hooks, so far */
    uint64_t inbox_dropped;
    struct script_stats stats; /* the host's own */
    uint64_t published_us;
    bool unpublished;              /* the lists below are out of date */
    bool loaded;                   /* no application is starting any more */
    struct script_stats published; /* under publish_lock */
    struct slice published_hooks;
    struct slice published_apps;
    struct slice published_metrics;
    pthread_mutex_t publish_lock;
};

static inline uint64_t host_now_us(const struct script_host *host)
{
    return clock_now_us(host->options.clock);
}

/* Update the lists that other threads see: script_host_hooks(), script_host_apps(), the metrics.
 * Called now and then, when the last application has started, and before a reload is answered. */
void host_publish_lists(struct script_host *host);

/* script_host_load_failed(); traceback: of the failure, may be NULL. */
void host_load_failed(struct script_host *host, const struct script_app *spec, const char *reason,
                      const char *traceback);

/* Run fn(arg) in the app's main state, protected: fn finds arg as a light userdata at index 1. What
 * fn leaves on the stack is dropped. False when it raised an error (out of memory, as a rule),
 * which is logged. Never called from inside Lua. */
bool app_protect(struct app *app, lua_CFunction fn, void *arg);

#endif
