#include "swarm/reports.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "sim/sim_programs.h"
#include "wire/problem.h"

enum {
    SECOND = 1000000,
    MARGIN_US = 30 * SECOND,
    FIRST_RESULT_US = 3 * SECOND, /* for the monitors of a node that has just caught up */
    /* The documented reporting times. */
    WORKER_REPORT_US = 10 * SECOND,
    CRON_REPORT_US = 0,
    TASKS_REPORT_US = 30 * SECOND,
};

static uint64_t now_us(const struct job_model *m)
{
    return world_now_us(cluster_world(m->cluster));
}

/* ---- the work -------------------------------------------------------------------------------- */

static bool is_every_node_drained(const struct job_model *m)
{
    for (uint32_t host = 0; host < cluster_nodes(m->cluster); host++) {
        if (m->nodes[host].drain == 0) {
            return false;
        }
    }
    return true;
}

/* Returns the latest run of a worker if it has not ended, or NULL. */
static const struct sim_run *find_running(const struct job_model *m, const char *name)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    for (uint64_t i = sim_programs_runs(programs); i-- > 0;) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (strcmp(run->name, name) == 0) {
            return run->ended ? NULL : run;
        }
    }
    return NULL;
}

/* A process that has only just started may be about to fail. */
static bool is_worker_up(const struct job_model *m, const char *name)
{
    const struct sim_run *run = find_running(m, name);
    return run != NULL && now_us(m) - run->started_us >= SECOND;
}

/* Returns true if the latest finished run of the flaky job has used up its retries. */
static bool has_cron_failed(const struct job_model *m)
{
    static const char prefix[] = JOB_FLAKY_CRON "/";
    for (uint32_t i = m->records_count; i-- > 0;) {
        const struct job_record *run = &m->records[i];
        if (!run->is_open && strncmp(run->name, prefix, strlen(prefix)) == 0) {
            return strcmp(run->state, "failed") == 0;
        }
    }
    return false;
}

/* Returns true if two different short tasks have failed since the last success. */
static bool are_tasks_failing(const struct job_model *m)
{
    const struct sim_programs *programs = cluster_programs(m->cluster);
    const char *failed_id = NULL;
    for (uint64_t i = sim_programs_runs(programs); i-- > 0;) {
        const struct sim_run *run = sim_programs_run(programs, i);
        if (strcmp(run->name, JOB_SHORT_TASK) != 0 || !run->ended || run->status < 0) {
            continue;
        }
        if (run->status == 0) {
            return false;
        }
        if (failed_id != NULL && strcmp(failed_id, run->arguments) != 0) {
            return true;
        }
        failed_id = run->arguments;
    }
    return false;
}

/* ---- the problems ---------------------------------------------------------------------------- */

bool reports_is_expected(const struct problem *problem)
{
    return strcmp(problem->subject, "cron/" JOB_FLAKY_CRON) == 0 ||
           strcmp(problem->subject, "cron/" JOB_HUNG_CRON) == 0 ||
           strcmp(problem->subject, "tasks/overdue/tasks/" JOB_FAILING_TASK) == 0;
}

/* Lists the problems of all reachable nodes. Returns false if there is no such node. */
static bool collect_problems(const struct job_model *m, struct problems *out)
{
    bool has_answer = false;
    for (uint32_t host = 0; host < cluster_nodes(m->cluster); host++) {
        struct sim_process *process = cluster_host(m->cluster, host);
        if (sim_process_running(process) && !sim_process_paused(process)) {
            struct problems own = {0};
            node_check_health(sim_process_node(process), &own);
            problems_add_all(out, &own);
            problems_close(&own);
            has_answer = true;
        }
    }
    return has_answer;
}

/* Some work always fails, so an error counts only if it names this work. */
static void require_error(const struct job_model *m, const struct problems *problems,
                          const char *subject, uint64_t due_us)
{
    if (now_us(m) < due_us + MARGIN_US) {
        return;
    }
    for (uint32_t i = 0; i < problems->count; i++) {
        const struct problem *p = &problems->at[i];
        if (p->severity == SEVERITY_ERROR && strcmp(p->subject, subject) == 0) {
            return;
        }
    }
    safety_fail(cluster_safety(m->cluster), 0, "work that is down is an error",
                "no node reports %s, which was due %" PRIu64 " s ago", subject,
                (now_us(m) - due_us) / SECOND);
}

static void forbid_errors(const struct job_model *m, const struct problems *problems)
{
    for (uint32_t i = 0; i < problems->count; i++) {
        const struct problem *p = &problems->at[i];
        const bool is_routine = (problem_kinds[p->code].flags & PROBLEM_FLAG_ROUTINE) != 0;
        if (p->severity != SEVERITY_WARNING && !is_routine && !reports_is_expected(p)) {
            safety_fail(cluster_safety(m->cluster), 0, "an error has a cause", "%s", p->cause);
        }
    }
}

static void observe_work(struct reports *r, const struct job_model *m)
{
    for (uint32_t i = 0; i < JOB_WORKERS; i++) {
        if (m->workers[i].is_stopped || is_worker_up(m, JOB_WORKER_NAMES[i])) {
            r->worker_up_us[i] = now_us(m);
        }
    }
    if (m->pause != 0 || !has_cron_failed(m)) {
        r->cron_up_us = now_us(m);
    }
    if (!are_tasks_failing(m)) {
        r->tasks_up_us = now_us(m);
    }
    /* A drain orders work to move, not to stop, so it is a fault to leave no node for the work. */
    r->is_disturbed |= is_every_node_drained(m);
}

static void require_errors(const struct reports *r, const struct job_model *m,
                           const struct problems *problems)
{
    for (uint32_t i = 0; i < JOB_WORKERS; i++) {
        if (find_running(m, JOB_WORKER_NAMES[i]) != NULL) {
            continue; /* If it fails within a second, the error is due again at once. */
        }
        char subject[JOB_TEXT_MAX];
        snprintf(subject, sizeof subject, "worker/singleton/worker/%s", JOB_WORKER_NAMES[i]);
        require_error(m, problems, subject, r->worker_up_us[i] + WORKER_REPORT_US);
    }
    require_error(m, problems, "cron/" JOB_FLAKY_CRON, r->cron_up_us + CRON_REPORT_US);
    require_error(m, problems, "tasks/overdue/tasks/" JOB_SHORT_TASK,
                  r->tasks_up_us + TASKS_REPORT_US);
}

void reports_poll(struct reports *r, const struct job_model *m)
{
    observe_work(r, m);
    struct problems problems = {0};
    if (!collect_problems(m, &problems)) {
        return;
    }
    /* A problem that disables a node stands for all work. */
    if (problems_find_critical(&problems) != NULL) {
        r->disabled_us = now_us(m);
    } else if (now_us(m) >= r->disabled_us + FIRST_RESULT_US) {
        require_errors(r, m, &problems);
    }
    if (!r->is_disturbed) {
        forbid_errors(m, &problems);
    }
    problems_close(&problems);
}
