/* The queues of ready tasks, and the rules that decide which task runs next.
 *
 * Apps run round-robin. A quantum runs the app's ready tasks in order, and ends when they have used
 * one time slice together, so an app gains nothing by having many tasks. The tasks that serve
 * clients with per-user limits follow in a separate queue, with a second slice.
 *
 * Code between two yields (a "burst") is atomic within its app. While a task is preempted, other
 * apps run, but the quanta of its app continue only that task.
 *
 * Long bursts must not starve the renewal of the app's leases, however many tasks are ready. The
 * tasks that maintain leases are therefore marked as urgent, as is the mk.on_reload callback. Each
 * time an app with urgent tasks has accumulated 100 ms of long bursts, it rests for a tenth of that
 * time, and only its urgent tasks run. So does any app after bursts that could not be preempted,
 * because each reply to another app would otherwise wait for one of them. */
#ifndef MK_SCRIPT_TASKS_RUN_QUEUE_H
#define MK_SCRIPT_TASKS_RUN_QUEUE_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "script/tasks/deadlines.h"

struct app;
struct script_host;
struct task;
TAILQ_HEAD(task_list, task);

/* The scheduling state of one app. */
struct app_schedule {
    struct task_list ready;
    struct task_list users_ready; /* ready tasks that serve clients with per-user limits */
    struct task_list postponed;   /* ready tasks that wait for the end of a rest */
    bool awaits_quantum;          /* the app is in host->ready_apps */
    TAILQ_ENTRY(app) quantum_link;
    struct task *preempted;   /* task in the middle of a burst, or NULL */
    uint64_t preempted_at_us; /* time of the first preemption of that burst */
    uint64_t blocked_us;   /* total time for which tasks that are not urgent have blocked the app */
    uint32_t urgent_count; /* number of urgent tasks, whether or not they are ready */
    uint64_t busy_us;      /* CPU time of the long bursts since the last rest */
    struct deadline rest;  /* set during a rest */
};

void run_queue_init(struct app *app);
/* Call this when the app has no tasks left. */
void run_queue_close(struct app *app);

/* Appends a task to the appropriate queue of its app, unless it is already queued. */
void run_queue_add(struct task *task);
/* Does nothing if the task is not queued. */
void run_queue_remove(struct task *task);

/* Gives one quantum to each app that awaits one. Returns early if host_should_charge_cpu(). */
void run_queue_run_round(struct script_host *host);

/* Queues a task whose time slice has expired in the middle of a burst. */
void run_queue_preempt(struct task *task);
/* Records that a task has yielded, finished or been killed, and resets its CPU budget. */
void run_queue_end_burst(struct task *task);

void run_queue_set_urgent(struct task *task, bool is_urgent);

#endif
