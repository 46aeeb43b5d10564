/* Checks the guarantees of the cron, worker and tasks scripts in the operations mode.
 *
 * The model follows the committed commands, reads the runs from the job engine after each entry,
 * and compares both with the programs that really ran. The argument of a task's program is
 * the ID of its run, and the program of a worker has the worker's name.
 *
 * The checks are:
 * - An attempt is committed before its program starts, and the limit of `retries` holds. A
 *   postponed attempt does not count.
 * - The processes of a worker, a cron job or an exclusive task never overlap.
 * - The tasks with one concurrency key run alone and in order.
 * - A task is `done` only if its program has succeeded, and `failed` only after its last attempt
 *   or its `fail_code`. A finished task changes only if a late success replaces the loss of its
 *   node.
 * - A request yields at most one run, and a hung run with retries ends only by `cron cancel`.
 * - Paused jobs, stopped workers and drained nodes start no work, except for a run that was
 *   requested during a pause. */
#ifndef MK_SWARM_JOB_MODEL_H
#define MK_SWARM_JOB_MODEL_H

#include "sim/cluster.h"

/* The names of the programs, and of the task kinds, cron jobs and workers that run them. */
#define JOB_SHORT_TASK     "short"     /* succeeds */
#define JOB_FAILING_TASK   "failing"   /* fails, with JOB_RETRIES retries */
#define JOB_EXCLUSIVE_TASK "exclusive" /* succeeds, with unlimited retries */
#define JOB_KEYED_TASK     "keyed"     /* succeeds, is postponed or fails for good; has a key */
#define JOB_FLAKY_CRON     "flaky"     /* fails, with JOB_RETRIES retries; is paused and resumed */
#define JOB_HUNG_CRON      "hung"      /* never exits, with unlimited retries; is canceled */
#define JOB_FIRST_WORKER   "first"
#define JOB_SECOND_WORKER  "second"

/* The apps that must finish their work on a draining node. */
enum job_app { JOB_APP_TASKS, JOB_APP_CRON, JOB_APPS };

enum { JOB_RETRIES = 2, JOB_WORKERS = 2, JOB_RECORDS_MAX = 512, JOB_TEXT_MAX = 64 };
enum { JOB_POSTPONE_CODE = 75, JOB_FAIL_CODE = 65 }; /* exit codes of a keyed task */

extern const char *const JOB_WORKER_NAMES[JOB_WORKERS];

/* A task, or a run of a cron job. */
struct job_record {
    char name[JOB_TEXT_MAX];  /* task ID, or JOB/SLOT */
    char state[JOB_TEXT_MAX]; /* empty until the run is in its queue */
    char key[JOB_TEXT_MAX];   /* concurrency key, or empty */
    raft_index created;       /* entry that added the run to its queue */
    bool is_open;             /* submitted, queued or running */
    bool is_lost;             /* a late result may still replace the outcome */
    bool is_canceled;         /* named by a committed cancel command */
    uint64_t token;           /* of the latest attempt */
    uint32_t claims;          /* committed attempts */
    uint32_t postponements;   /* committed attempts that have used no retry for that reason */
    uint32_t starts;          /* programs that were started */
    uint32_t shutdowns;       /* programs that ran during a graceful shutdown of their node */
};

/* A committed `cron run` command. */
struct job_request {
    char name[JOB_TEXT_MAX];      /* JOB/ID */
    const struct job_record *run; /* NULL until the request is in the queue */
};

struct job_node {
    raft_index drain;             /* command that began the current drain, or 0 */
    bool is_drained[JOB_APPS];    /* the app has reported that this drain need not wait for it */
    uint64_t stopped_incarnation; /* latest process that was asked to shut down, or 0 */
};

struct job_worker {
    raft_index order;     /* latest stop, start or restart command, or 0 */
    raft_index confirmed; /* latest order before the latest claim of the worker */
    bool is_stopped;      /* the latest order is a stop */
};

/* Zero-initialize this structure, and set the first field before the simulation starts. */
struct job_model {
    struct cluster *cluster;
    raft_index applied; /* highest index applied by any node */
    uint64_t runs_checked;
    struct job_record records[JOB_RECORDS_MAX];
    uint32_t records_count;
    struct job_request requests[JOB_RECORDS_MAX];
    uint32_t requests_count;
    const struct job_record *hung;     /* latest run of that job to be claimed, or NULL */
    const struct job_record *canceled; /* subject of the latest cancel command, or NULL */
    struct job_worker workers[JOB_WORKERS];
    raft_index pause;      /* command that began the current pause of the flaky job, or 0 */
    bool has_run_unpaused; /* a run has been claimed since the last pause ended */
    struct job_node nodes[SIM_NET_HOSTS_MAX];
    uint64_t tasks_finished, runs_canceled, runs_paused, orders_confirmed, apps_drained;
    uint64_t keys_passed, tasks_postponed, tasks_given_up;
};

/* Implements cluster_options.applied. */
void job_model_on_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                          enum err outcome, bool duplicate);
/* Implements faults.stopping. */
void job_model_on_stopping(void *ctx, uint32_t host);
/* Checks the programs that have started since the last call or entry, and reads the status of the
 * draining nodes. */
void job_model_poll(struct job_model *m);

/* Returns true if the work that can move has left the draining nodes. Otherwise describes one
 * exception in out. */
bool job_model_is_drained(const struct job_model *m, struct buffer *out);
/* Returns true if all work is in the state that the commands require. Otherwise describes one
 * exception in out. */
bool job_model_is_settled(const struct job_model *m, struct buffer *out);

#endif
