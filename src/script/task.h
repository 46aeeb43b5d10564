/* Tasks: coroutines that the scheduler runs, one slice each in turn.
 *
 * A task is a full userdata with its struct inside. The registry anchors it until it has ended, so
 * the lists below may point at it.
 *
 * A task has a parent (NULL: the app itself). There are two kinds of children:
 *   - work, such as a task of mk.task.spawn: the parent waits for it before it ends
 *   - servants, such as the follower of a watch: they are cancelled when the parent ends. Until
 *     they have ended, they belong to the parent's parent.
 *
 * Waiting: a binding calls `return task_wait(L, until, k, ctx)`. The whole chain of coroutines
 * yields to the scheduler; whoever brings what it waits for calls task_wake(); k goes on from there
 * and begins with task_woken(), which raises when the task was cancelled meanwhile. */
#ifndef MK_SCRIPT_TASK_H
#define MK_SCRIPT_TASK_H

#include "rights/share.h"
#include "script/host.h"

enum task_kind { TASK_MAIN, TASK_SPAWNED, TASK_HOOK, TASK_LEAD, TASK_EVAL, TASK_CALL };
enum task_state {
    TASK_READY,
    TASK_RUNNING,
    TASK_WAITING,
    TASK_ENDING, /* its code has ended; programs or children of it have not */
    TASK_ENDED
};
enum task_outcome { TASK_RETURNED, TASK_FAILED, TASK_WAS_CANCELLED, TASK_WAS_KILLED };
enum task_wake { WAKE_NONE, WAKE_CALL, WAKE_TIME, WAKE_CANCEL };

/* Registry keys: the userdata of tasks that have not ended, by address; threads kept for reuse. */
extern const char task_anchors_key;
extern const char task_pool_key;
/* Registry key: the userdata of tasks whose end the script wants to know, by address. */
extern const char task_ends_key;

/* The metatable's name, and the user values of a task. */
#define TASK_TYPE "moonkeeper.task"
enum {
    TASK_UV_THREAD = 1,
    TASK_UV_RESULT,
    TASK_UV_TRACEBACK,
    TASK_UV_DEFERRED,
    TASK_UV_CHILD_ERROR,
    TASK_UV_COUNT = 5
};

enum { TASK_WHERE_MAX = 128 };

struct task {
    struct app *app;
    lua_State *L;
    uint64_t id;
    enum task_kind kind;
    enum task_state state;
    enum task_outcome outcome;
    char where[TASK_WHERE_MAX]; /* for messages: "hook leader_elected/webhook" */

    struct hook *lead; /* the while_leader that it works for; NULL: none */
    /* The user whose rights it has: [name, rights]; empty: all rights. */
    struct slice asker;
    share_id user; /* for scheduling: the client whose HTTP request it serves */
    struct task *parent;
    struct task_list children;
    bool is_scope;         /* timers made below belong to it */
    bool is_call;          /* somebody waits for its result: it may finish when its app ends */
    bool lasting;          /* a service for other tasks: at a stop it is ended after them */
    bool fails_with_child; /* a child that fails cancels it */
    bool awaits_children;  /* it waits for its last child; being cancelled does not end that wait */
    bool is_work;          /* see above: its parent waits for it */
    bool awaits_work;      /* it waits for its children that are work */
    bool has_returned;     /* its function has returned, and it waits for them now */
    bool answers;          /* `ended` is called when its function returns, before that wait */
    bool undivided;        /* it keeps the processor beyond its slice, for a few steps */
    bool end_followed;     /* the script wants to know when it ends */
    bool end_queued;       /* on app->ends */
    TAILQ_ENTRY(task) end_link;
    TAILQ_ENTRY(task) sibling;
    TAILQ_ENTRY(task) app_link;
    TAILQ_ENTRY(task) run_link;
    bool queued; /* on task_ready_queue() */
    bool held;   /* ready, but its app is staged: it runs when that takes over (reload.h) */

    /* Waiting. */
    enum task_wake wake;
    uint64_t ticket;  /* number of the present or last wait */
    bool woken_early; /* between core.ticket() and core.park() */
    struct deadline alarm;
    uint64_t request_id; /* waits for this answer; 0: for something else */
    /* Called when it stops waiting before the answer has come. NULL: the answer is ignored. */
    void (*give_up)(struct script_host *host, uint64_t request_id);
    enum err reply_err;
    char *reply_message;
    struct slice reply;
    struct task_list *waits_in; /* with others, by join_link; NULL: in none */
    bool takes_error;           /* it handles the error of the task it joins: do not log that */
    struct task_list joiners;
    TAILQ_ENTRY(task) join_link;

    /* Being ended from outside. */
    enum err cancelled; /* ERR_OK: it is not */
    char cancel_reason[TASK_WHERE_MAX];
    bool shielded;   /* it runs its deferred functions, which may wait although it is cancelled */
    bool kill_asked; /* close it instead of resuming it */
    bool raising;    /* killed where it could not yield: every instruction raises */
    char kill_reason[TASK_WHERE_MAX];
    bool ends_with_lease;   /* the lease was lost: being killed is not counted as its error */
    struct deadline end_by; /* it is killed then, with end_reason */
    const char *end_reason;
    bool late; /* end_by has passed; it has a little more time, to see its children killed */

    /* Processor time, see preempt.h. */
    uint64_t burst_us; /* used since its last wait, in earlier slices */
    uint32_t blocked;  /* > 0: below a frame that cannot yield */
    bool closing;
    lua_State **nest; /* the coroutines in it that are under way, outermost first */
    uint32_t nest_count;
    uint32_t nest_capacity;

    uint32_t arguments; /* on L's stack for the first resume */
    bool failed;        /* its function raised; the error is its result */
    bool reusable;      /* its thread ended in good order */
    /* Called once, when it has ended (see `answers`), before its children get another parent. May
     * be NULL. */
    void (*ended)(struct task *task);
    void *owner;
    /* TASK_HOOK: term and index of its event; index 0: the event has none. */
    uint64_t event_term;
    uint64_t event_index;
};

struct task_spec {
    share_id user; /* see struct task */
    enum task_kind kind;
    struct task *parent;
    const struct task *creator; /* Task whose permissions are inherited; NULL: the script's. */
    struct hook *lead;          /* where there is no parent to take it from */
    const char *where;          /* copied, cut */
    void (*ended)(struct task *task);
    void *owner;
    bool lasting; /* as in struct task */
};

/* Once per state. Stack: [-0, +0]. Raises: out of memory. */
void tasks_open(lua_State *L);
/* Push the task, while it has not ended; else nil, and false. Stack: [-0, +1]. */
bool task_push(lua_State *L, const struct task *task);

/* Start a task that runs the function below the arguments on top of L, in its turn.
 * Stack: [-(1 + arguments), +1 (the task)]. Raises: out of memory, too many tasks. */
struct task *task_spawn(lua_State *L, const struct task_spec *spec, int arguments);

/* Raises `denied` if the running task has a user's permissions. action completes "cannot ...".
 * Stack: [-0, +0]. */
void task_require_script_rights(lua_State *L, const char *action);

/* Can L wait? Not in a sort comparator, while a chunk is loaded by require, ... Stack: [-0, +0]. */
bool task_can_wait(lua_State *L);
/* The running task; raises where L cannot wait or the task was cancelled. Stack: [-0, +0]. */
struct task *task_that_waits(lua_State *L);
/* Wait until task_wake() or until_us (UINT64_MAX: no limit). Only as `return task_wait(...)`. */
int task_wait(lua_State *L, uint64_t until_us, lua_KFunction k, lua_KContext ctx);
/* What ended the wait; raises the cancellation. Stack: [-0, +0]. */
enum task_wake task_woken(lua_State *L);
/* Nothing happens unless it waits. */
void task_wake(struct task *task, enum task_wake wake);
/* Have self woken when other has ended. Before task_wait(). */
void task_join_wait(struct task *self, struct task *other, bool takes_error);
/* Have self leave this list when it stops waiting. Before task_wait(). */
void task_wait_in(struct task *self, struct task_list *list);
/* Raise if the running task was cancelled. Stack: [-0, +0]. */
void task_check(lua_State *L);

/* Cancel a task with all its descendants: their present and all later waits raise code. Those that
 * have not ended at end_us are killed. After several calls, the first code and reason count, and
 * the earliest end. */
void task_cancel(struct task *task, enum err code, const char *reason, uint64_t end_us);
/* How long a cancelled task may go on by default. */
enum { TASK_UNWIND_US = 5000000 };
uint64_t task_unwind_end(const struct task *task);
/* End a task and all its descendants without resuming them; their <close> variables are closed
 * within a small budget. It happens at the task's next turn. */
void task_kill(struct task *task, const char *reason);
/* task_kill at this time at the latest. The reason is a constant. */
void task_end_by(struct task *task, uint64_t at_us, const char *reason);
/* The time of task_end_by() has come. A task that only waits for its children gets a little more
 * time, to see them killed. */
void task_kill_late(struct task *task);

/* Does it wait for children that have not ended? */
bool task_awaits(const struct task *task);

/* The nearest task above and including task that is a scope; NULL: the app. */
struct task *task_scope(struct task *task);

/* Let a held task run; nothing happens if it is not held. */
void task_let_go(struct task *task);
/* It was cancelled or has ended: tell the script if it wants to know. */
void task_tell_end(struct task *task);
/* Queue it for its next slice. */
void task_make_ready(struct task *task);
/* Returns the queue that holds the task while it is ready. */
struct task_list *task_ready_queue(const struct task *task);
/* It waits for nothing any more. */
void task_leave_wait(struct task *task);

/* A program or child of it has ended. A task that is TASK_ENDING waits for its programs and, if it
 * was killed, for its children: after the last one it ends too. */
void task_is_rid_of_some(struct task *task);
/* End a task that is TASK_ENDING now, whatever it still waits for. */
void task_waits_no_longer(struct task *task);

/* Give a task one slice; it must be ready and off the queue. */
void task_run(struct task *task);
/* Forget all tasks of an app whose state is about to be closed: closes their threads first. */
void task_drop_all(struct app *app);

#endif
