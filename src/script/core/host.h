/* Script host internals, private to src/script.
 *
 * A script_host contains apps. Each app is a lua_State, and each task is a coroutine in an app.
 * Only one task (host->current) runs at a time. User code always runs in a task; an app's main
 * lua_State runs only C functions, under app_protect(). */
#ifndef MK_SCRIPT_CORE_HOST_H
#define MK_SCRIPT_CORE_HOST_H

#include <lua.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/queue.h>

#include "base/log_limit.h"
#include "base/rng.h"
#include "lua/meter.h"
#include "script/calls/handler.h"
#include "script/core/collector.h"
#include "script/core/inbox.h"
#include "script/core/memory.h"
#include "script/core/metric.h"
#include "script/core/open_lines.h"
#include "script/core/sources.h"
#include "script/debug/line_counts.h"
#include "script/hooks/event_kinds.h"
#include "script/hooks/event_queue.h"
#include "script/hooks/failure_events.h"
#include "script/hooks/feed.h"
#include "script/hooks/positions.h"
#include "script/hooks/watched_prefixes.h"
#include "script/http/request_lanes.h"
#include "script/lead/lead.h"
#include "script/script.h"
#include "script/tasks/cleanup_problems.h"
#include "script/tasks/deadlines.h"
#include "script/tasks/dropped_request.h"
#include "script/tasks/heap_claims.h"
#include "script/tasks/memory_pressure.h"
#include "script/tasks/overuse.h"
#include "script/tasks/process.h"
#include "script/tasks/request_table.h"
#include "script/tasks/run_queue.h"
#include "script/tasks/socket.h"
#include "wire/problem.h"

struct eval;
struct hook;
struct route;
struct served;
struct task;

LIST_HEAD(eval_list, eval);
LIST_HEAD(route_list, route);
LIST_HEAD(served_list, served);
TAILQ_HEAD(hook_list, hook);

/* Reason for a yield. Set before yielding and read by the resumer. */
enum yield_kind {
    YIELD_USER,    /* coroutine.yield; returns to coroutine.resume */
    YIELD_WAIT,    /* task blocked; propagates to the scheduler */
    YIELD_READY,   /* task remains ready but lets others run; propagates to the scheduler */
    YIELD_PREEMPT, /* time slice expired; propagates to the scheduler */
    YIELD_KILL,    /* CPU budget exceeded; the task is never resumed */
};

/* The state of an app's main chunk. */
enum app_state {
    APP_STARTING,
    APP_RUNNING, /* main chunk has blocked or returned */
    APP_FAILED,
};

/* A reload replaces one generation of an app with the next; see reload.h. */
enum app_phase {
    APP_LIVE,
    APP_PAUSED,   /* old generation; only while_leader hooks may start */
    APP_STOPPING, /* no hooks may start; tasks are canceled */
    APP_STAGED,   /* new generation; only the main chunk and tasks it depends on run */
};

/* Registry key of the original function require, which a script may replace. */
#define REQUIRE_KEY "moonkeeper.require"

/* The part that the running generation had in a failed reload. */
enum app_reload_role {
    RELOAD_ROLE_NONE,
    RELOAD_ROLE_CAUSE, /* its mk.on_reload callback failed */
    RELOAD_ROLE_INPUT, /* it rejected the new configuration, or passed mk.saved to the new main chunk */
};

/* A field that Lua code has added to its app's entry in the node status. The limit includes
 * "singletons" and "drain". */
enum { APP_STATUS_FIELDS_MAX = 12 };
struct app_status_field {
    char name[32];      /* empty if this field and all later ones are unused */
    struct slice value; /* MessagePack */
};

/* A part of an error that is known to contain no secret; see app_mark_error_harmless(). */
enum { HARMLESS_ERRORS_MAX = 16 };
struct harmless_error {
    char *text;      /* NULL if the entry is unused */
    char *published; /* what app_public_error() returns for an error that contains the text */
};

struct app {
    struct script_host *host;
    char *name;
    char *path;
    enum script_app_kind kind;
    uint32_t generation; /* starts at 1 */
    uint64_t serial;     /* unique in this host; increases with each app that is created */

    /* Code and configuration. */
    struct sources sources;
    struct line_counts line_counts;
    uint64_t code_hash; /* hash of the sources when the app left APP_STARTING */
    struct script_version version;
    struct slice config;   /* MessagePack map, or empty */
    bool declared;         /* mk.config.declare() was called */
    bool config_valid;     /* configuration matches the declared schema */
    bool missing_settings; /* a required setting is missing */
    /* The main chunk or the last load has failed because of the settings, whatever the values of
     * the secrets are. */
    bool has_rejected_settings;
    bool lints_strictly;         /* see struct script_app */
    bool is_on_trial;            /* was loaded as a version on trial */
    struct buffer lint_warnings; /* lines from the strict check */

    /* The main chunk. */
    enum app_state state;
    bool main_ended; /* its task has finished */
    /* The module that require could not find, if that has caused the latest error, or "". */
    char missing_module[SCRIPT_MODULE_NAME_MAX];
    char *failure;     /* APP_FAILED: the error */
    char *traceback;   /* APP_FAILED: stack trace; may be NULL */
    bool is_exhausted; /* APP_FAILED: see app_mark_exhausted() */

    /* Reloads and changes of settings. */
    enum app_phase phase;
    uint64_t successor_serial;        /* of the generation that is replacing this one, or 0 */
    bool daemons_canceled;            /* APP_STOPPING: the regular tasks have finished */
    struct hook_list staged_hooks;    /* APP_STAGED: used instead of host->hooks */
    char *reload_error;               /* error from the last reload, or NULL */
    enum app_reload_role reload_role; /* in the app manager's last load */
    struct slice reconfigure_policy;  /* opaque; see core.on_reconfigure() */
    bool is_applying_settings;        /* see apps/reconfigure.h */
    bool defers_hooks;                /* the handler for those settings has yet to wait or return */
    struct script_version pending_version; /* the version of those settings */
    /* The longest times that this generation has requested for stopping. They extend the time limits
     * of reloads, transfers and shutdowns. */
    uint64_t grace_us;         /* grace_ms of a lease or while_leader hook */
    uint64_t shutdown_hook_us; /* explicit timeout_ms of a shutdown hook */

    /* The Lua state and its memory. */
    lua_State *main;
    struct memory memory;
    struct collector collector;
    struct memory_pressure pressure;
    struct overuse overuse;
    struct dropped_request dropped_request;
    struct open_lines open_lines;
    struct heap_users heap_users;
    size_t console_limit_bytes; /* memory limit while a task of the console runs */

    /* Tasks. */
    struct app_schedule schedule;
    struct task_list tasks; /* live tasks, oldest first */
    uint32_t tasks_count;
    uint32_t regular_roots_count;  /* tasks that have no parent and are not daemons */
    uint32_t extra_tasks;          /* allowed in addition to limits.tasks_max */
    struct task_list exited_tasks; /* pending exit notifications; see task_notify_exit() */
    struct task *exit_waiter;      /* task waiting for exit notifications, or NULL */
    struct task_list open_calls;   /* see tasks/open_calls.h; oldest first */
    struct task_list spare_tasks;  /* finished hook tasks kept for reuse, with their threads */
    uint32_t spare_tasks_count;
    int commit_names_ref; /* see hooks/commit_event.c; 0 until the first event */
    uint32_t pooled;      /* number of idle threads kept for reuse */

    /* Hooks. */
    uint32_t hooks_count;
    bool has_led;          /* leader-only work of this generation has started */
    uint64_t load_seq;     /* last event sequence number at load time */
    uint64_t settings_seq; /* like load_seq, but also set when the app begins to apply settings */
    struct queued_event *group_events[GROUPS_COUNT]; /* events of running hook calls, or NULL */
    struct resumption resumption;                    /* see hooks/positions.h */
    struct removed_failures *removed_failures;       /* owned list; see hook_leave_failures() */

    /* Calls, requests and sockets. */
    uint32_t calls_count; /* running calls of its handlers; see calls/handler.h */
    uint32_t requests_counts[REQUEST_KINDS]; /* pending; see tasks/request.h */
    size_t requests_bytes;
    struct script_socket_list sockets; /* open sockets, newest first */
    uint32_t sockets_count;
    uint64_t socket_ids; /* last socket ID assigned */

    /* Errors and status. */
    uint64_t errors;
    uint64_t anonymous_errors; /* the part of `errors` that unauthenticated requests caused */
    uint64_t tasks_killed;
    char last_error[256]; /* last reported error, including its location */
    uint64_t last_error_us;
    struct {
        char *message, *traceback;
    } uncaught; /* the latest error, for the app manager; both fields may be NULL */
    struct dead_task *dead_tasks; /* see debug/dead_tasks.h */
    uint32_t dead_tasks_count;
    struct problems reports; /* from mk.health.report() */
    struct app_status_field status_fields[APP_STATUS_FIELDS_MAX];
    bool traces_only_errors; /* its actions are left out of the trace */

    /* Limits on logging. */
    struct log_limit failures;      /* for app_protect() errors */
    struct log_limit slow_tasks;    /* for warnings about long bursts */
    struct log_limit anonymous_log; /* for the errors in anonymous_errors */
    struct log_limit error_lines;   /* for all other errors */
    struct log_limit own_lines;     /* for the lines that the script logs */
    bool metrics_full;              /* metric limit warning was logged */

    /* Secrets. */
    struct secrets *secrets; /* values to be masked */
    char *withheld_error;    /* replaces the text of errors; NULL unless the app has secrets */
    struct harmless_error harmless_errors[HARMLESS_ERRORS_MAX]; /* latest first */

    TAILQ_ENTRY(app) link;
};
TAILQ_HEAD(app_list, app);

/* See tasks/span.h. */
struct tracing {
    struct trace *trace;
    TAILQ_HEAD(, span) spans; /* oldest first */
    uint64_t epoch;
    int64_t wall_offset_us;   /* Unix time minus monotonic time */
    bool has_changed;         /* since the app manager last read the trace */
    struct task_list waiters; /* for has_changed */
    struct buffer site;       /* scratch space */
};

/* A host can be freed or killed in any phase, and keeps that phase meanwhile. */
enum host_phase {
    HOST_RUNNING,
    HOST_SHUTTING_DOWN, /* Waits for the hooks and the work that a shutdown must complete. */
    HOST_SHUT_DOWN,     /* They have ended, or the deadline has passed. Tasks can still run. */
};

struct script_host {
    struct script_options options;
    char *node_id;
    char *node_addr;
    char *node_version;
    char *node_cluster;
    uint64_t started_us;

    struct app_list apps;
    struct hook_list hooks;     /* all hooks, by descending priority, then registration order */
    struct hook_list due_hooks; /* hooks awaiting hook_dispatch() */
    uint64_t hooks_order;       /* last registration number assigned to a hook */
    struct app_list ready_apps; /* apps that may have ready tasks; see tasks/run_queue.h */
    struct deadlines deadlines;
    struct inbox inbox;
    struct request_table requests; /* pending task requests */
    uint64_t internal_requests;    /* pending requests sent by the host itself */
    struct process_list processes; /* child processes of all apps */
    uint64_t process_ids;          /* last ID assigned to a process or a scope of processes */
    struct failure_event *failure_events;
    uint64_t app_serials;           /* last serial assigned to an app */
    struct metric_families metrics; /* metrics of all apps */
    struct metric_usages metric_usages;
    bool metrics_changed; /* changed since last published */

    /* Evaluations, reloads and calls. */
    struct eval_list evals;      /* running evaluations */
    struct reload_items reloads; /* running and deferred reloads, oldest first */
    struct manager *manager;     /* NULL without script_host_start_manager() */
    struct handler_list handlers;
    struct call_list calls; /* running inter-node calls */

    /* HTTP requests. */
    struct route_list routes;
    uint64_t route_ids;        /* last route ID assigned */
    struct served_list served; /* HTTP requests in progress */
    struct served *streams;    /* streaming and deferred responses, hashed by ID */
    struct request_lanes lanes;
    struct served_items deferred_http; /* HTTP requests that wait for a reload or for memory */
    struct share_pool bodies;          /* request bodies in the heaps of apps, in bytes */
    struct deadline dispatch_retry;    /* set when a deferred request may have become eligible */

    /* Commits, events and the errors of callbacks. */
    struct feed feed;
    struct positions positions;
    struct watched_prefixes watched;
    uint64_t event_seq;                /* sequence number of the last delivered event */
    struct event_queue current_events; /* see hooks/states.h */
    bool has_delayed_promotion;        /* see rule 5 there */
    struct event_queue recent;         /* for hooks that a main chunk registers late */
    LIST_HEAD(, callback_problem) callback_problems;
    /* Receiver of the errors that no task catches; see uncaught_handle(). */
    void (*on_uncaught)(struct app *app, const struct task *task, const char *where,
                        const char *message, const char *traceback, uint64_t count);
    /* Receiver of a change that clients must see at once; see status_publish(). */
    void (*on_status_change)(struct script_host *host);

    /* Counters and diagnostics. */
    uint64_t call_ids;            /* last ID from failure_begin_call() */
    uint64_t task_ids;            /* last task ID assigned */
    uint64_t search_ids;          /* last ID from task_is_waiting_for() */
    uint64_t runs;                /* number of runs of the host so far */
    uint64_t next_checked_run;    /* see script_host_check() */
    uint64_t charged_until_us;    /* start of the run, or end of its last slice; see overuse.h */
    _Atomic uint64_t current_run; /* see script_host_current_run() */
    /* Name of the app that is running or loading, or NULL. Other threads hold publish_lock while
     * they use it. */
    const char *_Atomic running_app;
    struct log_buffer *log_buffer;
    struct tracing tracing;

    /* Preemption state; see preempt.h. running and tick are shared with a signal handler on the
     * same thread. */
    struct task *current;
    enum yield_kind yield;
    _Atomic(lua_State *) running;
    atomic_bool tick;
    /* Start of the time slice, in monotonic and CPU time. CPU time is not read until the first
     * tick, because reading it requires a system call and most slices finish before then. */
    _Atomic uint64_t slice_at_us;
    _Atomic uint64_t slice_cpu_us;
    uint64_t slice_instructions; /* used when there is no preemption port */
    struct meter string_meter;   /* cost of the current pattern match */

    /* Leadership and shutdown. */
    struct script_view view; /* the host's copy of the view, taken at the start of a run */
    struct leadership leadership;
    atomic_bool leader_work; /* see script_host_has_leader_work() */
    struct cleanup_problems cleanup_problems;
    _Atomic(enum host_phase) phase; /* changed only by shutdown.c; other threads read it */
    uint32_t ending_apps;           /* on_end callbacks that the shutdown is waiting for */
    uint64_t planned_end_us;        /* deadline of the shutdown unless a demotion extends it */
    struct deadline shutdown_deadline;
    _Atomic uint64_t shutdown_until_us; /* see script_host_shutdown_deadline_us() */
    _Atomic uint64_t grace_us;          /* see script_host_grace_us() */
    _Atomic uint64_t users_generation;  /* incremented by script_host_users_changed() */

    uint64_t fail_after; /* tests only: memory.fail_after for the next app */
    bool freeing;        /* script_host_free() has begun */
    bool dead;           /* process has crashed; no script code may run */
    /* Simulated time does not advance while scripts run. Their CPU time is accumulated, and the
     * host then stays idle for that long. */
    uint64_t spent_us;
    uint64_t spent_at_us; /* with free_cpu_us, the instant to which spent_us belongs */
    uint64_t busy_until_us;
    uint64_t cursors;       /* last commit cursor ID assigned */
    uint64_t inbox_dropped; /* events that the inbox has dropped, as of the last drain */

    /* The status, which the script thread publishes for other threads. */
    struct script_stats stats;     /* script thread's working copy */
    struct buffer hook_rows;       /* the struct hook_row of each entry in published_hooks */
    uint64_t published_us;         /* time of the last status_publish() */
    bool unpublished;              /* the lists below are out of date */
    bool loaded;                   /* all apps have finished starting */
    struct script_stats published; /* protected by publish_lock */
    struct slice published_hooks;
    struct slice published_apps;
    bool has_started_apps; /* belongs to published_apps; see script_host_has_started_apps() */
    struct slice published_metrics;
    struct problems published_problems;
    bool problems_can_change; /* without any event; protected by publish_lock */
    pthread_mutex_t publish_lock;
};

static inline uint64_t host_now_us(const struct script_host *host)
{
    return clock_now_us(host->options.clock);
}

/* Returns true if the latest view shows a ready leader with a valid lease. */
static inline bool host_is_leader(struct script_host *host)
{
    struct script_view view;
    inbox_view(&host->inbox, &view);
    return view.role == SCRIPT_LEADER && view.leader_ready &&
           view.lease_until_us > host_now_us(host);
}

/* Returns true once a shutdown has begun, and also after it has finished. */
static inline bool host_is_shutting_down(const struct script_host *host)
{
    return atomic_load(&host->phase) != HOST_RUNNING;
}

/* Returns true if simulated tasks have used enough CPU time that the clock must catch up with it. */
static inline bool host_should_charge_cpu(const struct script_host *host)
{
    enum { SPENT_US_MIN = 100 };
    return host->options.preempt == NULL &&
           host->spent_us >= SPENT_US_MIN + host->options.free_cpu_us;
}

#endif
