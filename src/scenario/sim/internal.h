/* Simulation backend internals, private to this directory. */
#ifndef MK_SCENARIO_SIM_INTERNAL_H
#define MK_SCENARIO_SIM_INTERNAL_H

#include <sys/queue.h>

#include "scenario/target.h"
#include "sim/cluster.h"

struct stage_sim {
    struct stage stage;
    uint64_t seed;
    uint64_t now_us;
    uint64_t opened;  /* total targets opened */
    bool wake_driver; /* stage_run() should return to the driver */
    LIST_HEAD(, target_sim) targets;
};

enum await_kind { AWAIT_START, AWAIT_STOP };

/* A pending wait for a process to start or stop. */
struct await {
    LIST_ENTRY(await) link;
    uint32_t host; /* 0-based, like all host indexes of the simulator: node - 1 */
    enum await_kind kind;
    node_reply_fn reply;
    void *ctx;
};

/* An entry from the control method "submit" or an initial log, recorded when the first node applies
 * it. */
struct applied_test_entry {
    raft_index index;
    struct slice command;
};

struct target_sim {
    struct target target;
    struct stage_sim *stage;
    const struct target_options *options;
    struct cluster *cluster;
    LIST_HEAD(, await) awaits;
    struct errmsg start_messages[TARGET_NODES_MAX]; /* last startup error of each node */
    enum err start_errors[TARGET_NODES_MAX];
    /* Sorted by index. */
    struct applied_test_entry *test_entries;
    size_t test_entries_count, test_entries_capacity;
    struct script_app scripts[TARGET_SCRIPTS_MAX];
    /* The scripts with which a reload has replaced those above; node i is at [i - 1]. */
    struct script_app reloaded[TARGET_NODES_MAX][TARGET_SCRIPTS_MAX];
    struct buffer failure; /* formatted violation */
    uint32_t calls;        /* pending calls */
    LIST_HEAD(, sim_http_request) http_requests;
    bool closing;
    LIST_ENTRY(target_sim) link;
};

static inline struct target_sim *target_sim_of(struct target *t)
{
    return (struct target_sim *)t;
}

static inline const struct target_sim *target_sim_of_const(const struct target *t)
{
    return (const struct target_sim *)t;
}

/* Maps a 1-based node number to its host. */
static inline struct sim_process *target_sim_process(const struct target_sim *t, uint32_t node)
{
    return cluster_host(t->cluster, node - 1);
}

/* ---- rpc.c ------------------------------------------------------------------------ */

void target_sim_call(struct target *t, uint32_t node, const char *method, struct bytes params,
                     node_reply_fn reply, void *ctx);
void target_sim_control(struct target *t, uint32_t node, const char *method, struct bytes params,
                        node_reply_fn reply, void *ctx);
void target_sim_events(struct target *t, const struct target_events_filter *filter,
                       node_reply_fn reply, void *ctx);
/* Callback for cluster_options.applied. ctx is the target. */
void target_sim_applied(void *ctx, uint32_t host, struct raft_pos pos, const struct entry *entry,
                        enum err outcome, bool duplicate);

/* ---- faults.c ---- */

void target_sim_cut(struct target *t, struct target_link link, bool cut);
void target_sim_delay(struct target *t, struct target_link link, const struct target_delay *rule);
void target_sim_drop(struct target *t, struct target_link link, const struct target_drop *rule);
void target_sim_heal(struct target *t);
struct target_rpcs target_sim_rpcs(const struct target *t, uint32_t node, unsigned types);
enum err target_sim_skew(struct target *t, uint32_t node, int64_t offset_ms, int32_t ppm,
                         struct errmsg *errmsg);
int64_t target_sim_wall_ms(const struct target *t, uint32_t node);
void target_sim_step_wall(struct target *t, uint32_t node, int64_t by_ms);
enum err target_sim_disk(struct target *t, uint32_t node, const struct target_disk *fault,
                         struct errmsg *errmsg);

/* ---- http.c ---- */

struct http_servers *target_sim_http_servers(struct target *target);
void target_sim_http(struct target *t, uint32_t node, const struct target_http *request,
                     node_reply_fn reply, void *ctx);
/* Frees requests whose timers never fired. Call after freeing the cluster. */
void target_sim_http_close(struct target_sim *t);

/* ---- reload.c ---- */

void target_sim_reload(struct target *t, uint32_t node, const struct target_options *scripts,
                       bool force, node_reply_fn reply, void *ctx);
/* Converts the scripts in o to app specifications, which borrow from o. */
void target_sim_list_scripts(const struct target_options *o,
                             struct script_app out[TARGET_SCRIPTS_MAX]);

/* ---- programs.c ---- */

void target_sim_program(struct target *t, const struct target_program *program);
void target_sim_allow_user(struct target *t, uint32_t node, const char *user, bool is_allowed);
bool target_sim_program_result(struct target *t, uint64_t run, const struct target_program *result);
void target_sim_fail_runs(struct target *t, uint32_t node, const char *name);
void target_sim_programs(struct target *t, const struct run_filter *filter, struct buffer *out);

#endif
