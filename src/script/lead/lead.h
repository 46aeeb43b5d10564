/* mk.while_leader: leader-only tasks.
 *
 * A task starts settle_ms after this node has become leader and applied its no-op entry. The task
 * and its children are canceled when leadership ends. If the lease is not renewed, they are
 * canceled two safety margins before it expires and killed one margin before it expires.
 *
 * During a leadership transfer (script_host_end_leader_work), tasks have grace_ms to finish.
 *
 * Each call of the function is a tenure. After a tenure ends, no other starts in the same
 * leadership until the node has settled the fenced writes (node/requests/tenures.h). The task of a
 * tenure begins in a wrapper (lua/moonkeeper/api/lease/leader_start.lua), which waits for the work
 * of other nodes, and obtains the token that the function receives. Elsewhere in this module, the
 * token is that of the leadership.
 *
 * A tenure that defers commands has a cleaner: a daemon task that outlasts the tenure and ends when
 * the commands have finished (lua/moonkeeper/api/lease/leader_tenure.lua). Transfers, reloads,
 * shutdowns and the next tenure wait for it. The first tenure of an app's generation also waits for
 * the commands that earlier generations and node processes have left behind. */
#ifndef MK_SCRIPT_LEAD_LEAD_H
#define MK_SCRIPT_LEAD_LEAD_H

#include <lua.h>
#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "script/tasks/deadlines.h"
#include "script/tasks/stalls.h"

struct app;
struct hook;
struct script_host;
struct script_request;
struct task;

/* The script host's view of this node's leadership. */
struct leadership {
    bool active; /* leader-only work may run, with this term and token */
    uint64_t term;
    uint64_t token;
    uint64_t since_us;       /* when work was first allowed to run with this token */
    uint64_t view_token;     /* token in the last view, even if the work is not active */
    uint64_t lease_until_us; /* end of the lease when it was last found valid */
    uint64_t ended_token;    /* token of the leadership being transferred, or 0 */
    bool idle_wanted;        /* send "leader_idle" when the last task ends */
    uint32_t tasks;          /* number of leader-only tasks */
    uint32_t cleaners;       /* number of awaited cleaners */
    bool is_hurried;         /* the transfer does not wait for cleaners */
    uint64_t last_tenure;    /* number of the latest tenure */
    bool has_unreported_end; /* a tenure with this token has ended since the last "tenures" */
    uint64_t report_id;      /* ID of the pending "tenures" request, or 0 */
    struct deadline lease_timer;
    void (*on_task_start)(struct task *task); /* for a leader-only task */
    void (*on_task_end)(struct task *task);   /* for such a task, or an awaited cleaner */
};

/* Action after a failed tenure: another one on this node, an election, or nothing. */
enum lead_on_error { LEAD_RETRY, LEAD_STEP_DOWN, LEAD_STOP };

/* State of a while_leader hook's work. */
enum lead_state {
    LEAD_WAITING, /* for the leadership, settle_ms, the end of an earlier tenure or a token */
    LEAD_RUNNING,
    LEAD_RETRYING, /* has failed, and awaits its next tenure */
    LEAD_RETURNED, /* does not run again during this leadership */
    LEAD_STOPPED,  /* has failed, and LEAD_STOP has disabled it */
};

/* State of a while_leader hook. */
struct lead {
    bool is_interruptible; /* the work loses nothing by moving to another node */
    uint64_t grace_us;
    uint64_t settle_us;
    enum lead_on_error on_error;
    bool is_declared;         /* see app_is_declaring() */
    uint64_t done_token;      /* the hook must not run again with this fencing token */
    uint64_t token;           /* token of the current or last tenure */
    uint64_t tenure;          /* number of that tenure */
    uint64_t tenure_token;    /* its own token, or 0 while the wrapper waits */
    uint64_t scope;           /* process scope of that tenure */
    uint64_t term;            /* term of that tenure */
    uint64_t blocked_us;      /* start of the wait for cleanup without a known limit, or 0 */
    uint64_t retry_us;        /* delay after the next failure */
    uint64_t failed_us;       /* end of the last tenure that failed, or 0 after a stop */
    uint64_t failed_after_us; /* length of that tenure */
    struct task_stalls failed_stalls; /* stalls of that tenure */
    bool has_stopped;                 /* LEAD_STOP has disabled the hook */
    bool has_released;                /* the last tenure has ended with holder:release */
    enum err returned_code;           /* see lead_returned_code() */
    struct deadline start;            /* settle or retry timer */
    uint32_t tasks;                   /* live tasks, which may outlive the callback */
};

/* The userdata that a while_leader callback receives. Its methods are in api/lead.c. */
#define LEAD_TYPE "moonkeeper.lead"
struct lead_handle {
    uint64_t term;
    uint64_t token;
    uint64_t tenure;
    uint64_t tenure_token;
};

/* Registry key of the argument of core.wrap_leader_work(). */
extern const char lead_wrapper_key;

/* The part of a task that makes it a cleaner; zeroed in other tasks. */
struct lead_cleaner {
    uint64_t scope;  /* scope of the tenure */
    uint64_t work;   /* hash of the hook's name */
    bool is_awaited; /* false once it is overdue, after which only the next tenure waits for it */
};

/* The delay before a retry doubles. It is reset by a tenure that lasts longer than its maximum. */
enum { LEAD_RETRY_US = 1000000, LEAD_RETRY_MAX_US = 10000000 };

void lead_init(struct script_host *host);
/* Starts or stops leader-only tasks according to the current view. */
void lead_update(struct script_host *host);
/* lead_end_work() cancels leader-only tasks before a leadership transfer; reason may be NULL for
 * the default message. lead_resume_work() restarts them if the transfer is aborted. */
void lead_end_work(struct script_host *host, const char *reason);
void lead_resume_work(struct script_host *host);
/* Shortens the grace periods that lead_end_work() has started, and stops waiting for cleaners. */
void lead_hurry_work(struct script_host *host);
/* Schedules a newly registered while_leader hook if this node is the leader. */
void lead_schedule(struct hook *hook);
/* Cancels the hook's tenure with its full grace period, and any start that is scheduled. */
void lead_stop(struct hook *hook, const char *reason);
/* Starts the callback if it is due. */
void lead_dispatch(struct hook *hook);
/* Handles the reply to an internal request. Ignores unknown IDs. */
void lead_on_reply(struct script_host *host, uint64_t id, enum err err);
/* Gives the hook's tenure its token. The function of the work starts now. */
void lead_start_function(struct hook *hook, uint64_t tenure_token);
/* Handles completion of the callback and applies the on_error policy. */
void lead_on_finished(struct hook *hook, const struct task *task);
/* Returns conflict or exists if the function of the latest tenure has returned that error. */
enum err lead_returned_code(const struct hook *hook);
enum lead_state lead_state(const struct hook *hook);
const char *lead_state_name(enum lead_state state);
/* Returns true if lead_stop_reason() finds no reason to stop. */
bool lead_is_valid(struct script_host *host, uint64_t token);
/* Returns true if the token is not current, or so little is left of the lease that the work is
 * canceled. That is one safety margin before lead_is_valid() turns false. A transfer in progress is
 * no loss. */
bool lead_is_lost(struct script_host *host, uint64_t token);
/* Returns the hook of a tenure whose fence is still valid, or NULL. */
struct hook *lead_find_open_tenure(const struct script_host *host, uint64_t tenure);
/* Ends the hook's tenure as if it had failed with LEAD_STEP_DOWN, but reports no script error. Work
 * that every node releases is thereby paced and reported like work that fails everywhere. */
void lead_release(struct hook *hook);
/* Returns the reason why tasks with this token must stop, or NULL if they may continue. */
const char *lead_stop_reason(struct script_host *host, uint64_t token);
/* Like lead_stop_reason(), but ignores a transfer in progress, during which deferred functions may
 * still run. */
const char *lead_loss_reason(struct script_host *host, uint64_t token);
/* Returns the time until one safety margin before the lease expires, at which leader-only tasks are
 * killed unless it is renewed. Returns 0 if lead_is_valid() is false. */
uint64_t lead_remaining_us(struct script_host *host, uint64_t token);

/* Makes the task the cleaner of the hook's current tenure, or updates the time that it needs. */
void lead_set_cleaner(struct task *task, const struct hook *hook, uint64_t limit_us);
/* Returns the hook whose tenure the task cleans up after, or NULL if that tenure has ended. */
struct hook *lead_find_tenure(const struct task *cleaner);
/* Returns true if work of this name has tasks or an awaited cleaner, even if its hook is gone. */
bool lead_has_tenure(const struct app *app, const char *name);
/* Returns the group of the app's cleanup commands; see struct process_cleanup. */
uint64_t lead_cleanup_group(const struct app *app);

/* Pushes the handle passed to a while_leader callback. Stack: [-0, +1]. Raises: out of memory. */
void lead_push_handle(lua_State *L, const struct lead *lead);

#endif
