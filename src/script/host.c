/* The script host: its creation, its main loop and its shutdown. */
#include <inttypes.h>
#include <lauxlib.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "script/api/api.h"
#include "script/apps/lifecycle.h"
#include "script/apps/manager.h"
#include "script/apps/reload.h"
#include "script/core/app.h"
#include "script/core/log_buffer.h"
#include "script/eval.h"
#include "script/hooks/hook.h"
#include "script/hooks/uncaught.h"
#include "script/http/serve.h"
#include "script/shutdown.h"
#include "script/status/status.h"
#include "script/tasks/app_state.h"
#include "script/tasks/preempt.h"
#include "script/tasks/request.h"
#include "script/tasks/task.h"
#include "wire/writer.h"

/* Limits on a single script_host_run() call. */
enum { ROUNDS_MAX = 1000, RUN_US_MAX = 20000 };
/* Shortest interval between updates of the status that other threads read. */
enum { PUBLISH_US = 250000 };
/* Simulated time between two runs while tasks remain ready; see next_run_us(). */
enum { RESUME_DELAY_US = 1000 };

/* ---- new, free ------------------------------------------------------------------------------- */

void script_limits_set_defaults(struct script_limits *l)
{
    l->slice_us = l->slice_us != 0 ? l->slice_us : 2000;
    l->warning_us = l->warning_us != 0 ? l->warning_us : 100000;
    l->budget_us = l->budget_us != 0 ? l->budget_us : 1000000;
    l->memory_bytes = l->memory_bytes != 0 ? l->memory_bytes : 64u << 20;
    l->events_max = l->events_max != 0 ? l->events_max : 1024;
    l->commits_max = l->commits_max != 0 ? l->commits_max : 4096;
    l->tasks_max = l->tasks_max != 0 ? l->tasks_max : 20000;
    l->requests_max = l->requests_max != 0 ? l->requests_max : 16384;
    l->lease_margin_us = l->lease_margin_us != 0 ? l->lease_margin_us : 10000;
}

static char *copy_or_empty(const char *text)
{
    return alloc_string(text != NULL ? text : "");
}

static bool is_simulated_time(const struct script_host *host)
{
    return host->options.preempt == NULL;
}

static struct slice encode_empty_array(void)
{
    struct buffer out = {0};
    write_array(&out, 0);
    const struct slice array = slice_copy(buffer_bytes(&out));
    buffer_close(&out);
    return array;
}

struct script_host *script_host_new(const struct script_options *options)
{
    ASSERT(options->request != NULL);
    struct script_host *host = NEW(struct script_host);
    host->options = *options;
    script_limits_set_defaults(&host->options.limits);
    host->node_id = copy_or_empty(options->node.id);
    host->node_addr = copy_or_empty(options->node.addr);
    host->node_version = copy_or_empty(options->node.version);
    host->node_cluster = copy_or_empty(options->node.cluster);
    host->started_us = host_now_us(host);
    host->log_buffer = log_buffer_new();
    host->tracing.trace = trace_new(TRACE_BYTES_MAX);
    host->tracing.epoch = (uint64_t)clock_wall_ms(options->clock) * 1000;
    TAILQ_INIT(&host->tracing.spans);
    TAILQ_INIT(&host->tracing.waiters);
    TAILQ_INIT(&host->apps);
    STAILQ_INIT(&host->reloads);
    TAILQ_INIT(&host->hooks);
    TAILQ_INIT(&host->due_hooks);
    TAILQ_INIT(&host->positions.list);
    TAILQ_INIT(&host->ready_apps);
    host->requests.users.capacity = host->options.limits.requests_max;
    serve_init(host);
    TAILQ_INIT(&host->metrics);
    inbox_init(&host->inbox, &host->options);
    feed_init(&host->feed, host->options.limits.commits_max);
    watched_prefixes_init(&host->watched);
    host->on_uncaught = uncaught_handle;
    host->on_status_change = status_publish;
    lead_init(host);
    cleanup_problems_init(host);
    shutdown_init(host);
    pthread_mutex_init(&host->publish_lock, NULL);
    host->published_hooks = encode_empty_array();
    return host;
}

void script_host_kill(struct script_host *host)
{
    if (host != NULL) {
        host->dead = true;
        script_host_free(host);
    }
}

void script_host_free(struct script_host *host)
{
    if (host == NULL) {
        return;
    }
    host->freeing = true;
    eval_close(host);
    reload_close(host);
    manager_close(host);
    serve_close(host);
    struct app *app;
    while ((app = TAILQ_FIRST(&host->apps)) != NULL) {
        TAILQ_REMOVE(&host->apps, app, link);
        app_free(app);
    }
    event_queue_close(&host->current_events);
    event_queue_close(&host->recent);
    metrics_close(host);
    deadline_clear(&host->deadlines, &host->leadership.lease_timer);
    deadline_clear(&host->deadlines, &host->shutdown_deadline);
    feed_close(host);
    positions_close(&host->positions);
    cleanup_problems_close(host);
    deadlines_close(&host->deadlines);
    watched_prefixes_close(&host->watched);
    calls_close(host);
    inbox_close(&host->inbox);
    failure_events_close(host);
    request_table_close(&host->requests);
    buffer_close(&host->hook_rows);
    slice_close(&host->published_hooks);
    slice_close(&host->published_apps);
    slice_close(&host->published_metrics);
    problems_close(&host->published_problems);
    pthread_mutex_destroy(&host->publish_lock);
    log_buffer_free(host->log_buffer);
    trace_free(host->tracing.trace);
    buffer_close(&host->tracing.site);
    free(host->node_id);
    free(host->node_addr);
    free(host->node_version);
    free(host->node_cluster);
    free(host);
}

/* ---- run loop -------------------------------------------------------------------------------- */

static void dispatch_reply_take(struct script_host *host, struct reply_item *reply)
{
    if (!request_complete(host, reply->id, reply->err, reply->message, reply->result)) {
        /* These modules send requests for which no task waits. Each ignores unknown IDs. */
        feed_on_reply(host, reply->id, reply->err, reply->message, reply->result);
        process_on_released(host, reply->id);
        lead_on_reply(host, reply->id, reply->err);
        failure_events_on_reply(host, reply->id, reply->err);
        free(reply->message);
        slice_close(&reply->result);
    }
    free(reply);
}

static void dispatch_batch(struct script_host *host, struct inbox_batch *batch)
{
    struct reply_item *reply;
    while ((reply = STAILQ_FIRST(&batch->replies)) != NULL) {
        STAILQ_REMOVE_HEAD(&batch->replies, link);
        dispatch_reply_take(host, reply);
    }
    struct event_item *item;
    while ((item = STAILQ_FIRST(&batch->events)) != NULL) {
        STAILQ_REMOVE_HEAD(&batch->events, link);
        if (event_state_of(item->event->name) != STATE_NONE) {
            manager_notify(host);
        }
        hooks_deliver(host, item->event);
        free(item);
    }
    feed_receive(host, batch);
    eval_start_queued(host, &batch->evals);
    reload_start_queued(host, &batch->reloads);
    calls_start_queued(host, &batch->calls);
    serve_dispatch_queued(host, &batch->served);
    serve_process_events(host, &batch->streams);
}

/* Processes all items received since the last run. */
static void drain_inbox(struct script_host *host)
{
    struct inbox_batch batch;
    bool was_ready = host->view.leader_ready;
    inbox_drain(&host->inbox, &host->view, &batch);
    if (host->view.leader_ready != was_ready) {
        manager_notify(host);
    }
    if (batch.flags & INBOX_DEPLOYMENTS) {
        manager_on_deployment(host);
    }
    if (batch.flags & INBOX_VIEW) {
        lead_update(host);
    }
    dispatch_batch(host, &batch);
    if (batch.flags & INBOX_END_LEADER_WORK) {
        lead_end_work(host, NULL);
    }
    if (batch.flags & INBOX_HURRY_LEADER_WORK) {
        lead_hurry_work(host);
    }
    if (batch.flags & INBOX_RESUME_LEADER_WORK) {
        lead_resume_work(host);
    }
    if (batch.flags & INBOX_SHUTDOWN) {
        shutdown_begin(host, batch.shutdown_deadline_us);
    }
    host->inbox_dropped = batch.events_dropped;
}

static void start_due_hooks(struct script_host *host)
{
    struct hook *hook;
    while ((hook = TAILQ_FIRST(&host->due_hooks)) != NULL) {
        TAILQ_REMOVE(&host->due_hooks, hook, due_link);
        hook->due = false;
        hook_dispatch(hook);
    }
}

static bool has_work(const struct script_host *host)
{
    return !TAILQ_EMPTY(&host->ready_apps) || !TAILQ_EMPTY(&host->due_hooks) || reload_is_due(host);
}

/* Alternates between firing timers and running the ready tasks, until no work remains or the run has
 * reached one of its limits. Preemption is started only if a task runs. */
static void run_rounds(struct script_host *host)
{
    uint64_t began_us = host_now_us(host);
    bool has_run_tasks = false;
    for (int rounds = 0; rounds < ROUNDS_MAX; rounds++) {
        uint64_t now_us = host_now_us(host);
        deadlines_fire(&host->deadlines, now_us);
        reload_step(host);
        start_due_hooks(host);
        const bool is_out_of_time = now_us - began_us > RUN_US_MAX || host_should_charge_cpu(host);
        if (!has_work(host) || is_out_of_time) {
            break;
        }
        if (!has_run_tasks) {
            preempt_start(host);
            has_run_tasks = true;
        }
        run_queue_run_round(host);
    }
    feed_release(host);
    if (has_run_tasks) {
        preempt_stop(host);
        host->unpublished = true;
    }
}

/* Updates the statistics for other threads, and also the status if it is due. Checks each app for
 * memory pressure, and calls options.loaded the first time that no app is starting. */
static void publish(struct script_host *host)
{
    struct script_stats stats = host->stats;
    struct app *app;
    bool starting = false, has_pressure = false;
    uint64_t grace_us = 0;
    TAILQ_FOREACH (app, &host->apps, link) {
        grace_us = max_u64(grace_us, app->grace_us);
        stats.apps++;
        stats.tasks += app->tasks_count;
        stats.memory_bytes += app->memory.used_bytes;
        starting |= app->state == APP_STARTING;
        collector_update(app);
        memory_pressure_update(app);
        has_pressure |= app->pressure.is_high;
    }
    atomic_store(&host->grace_us, grace_us);
    stats.is_ready_for_grpc = serve_is_ready_for_grpc(host);
    stats.requests_pending = host->requests.pending;
    stats.events_dropped += host->inbox_dropped;
    pthread_mutex_lock(&host->publish_lock);
    host->published = stats;
    pthread_mutex_unlock(&host->publish_lock);
    bool has_just_loaded = !host->loaded && !starting;
    if (has_just_loaded || host_now_us(host) - host->published_us >= PUBLISH_US) {
        status_publish(host);
    }
    /* An idle host with unpublished changes runs again, and then notices if the pressure has ended. */
    host->unpublished |= has_pressure;
    if (has_just_loaded) {
        host->loaded = true;
        if (host->options.loaded != NULL) {
            host->options.loaded(host->options.ctx);
        }
    }
}

/* Returns the time of the next run. In simulation, first converts the CPU time that tasks have spent
 * into a period in which the host is busy and does not run. */
static uint64_t next_run_us(struct script_host *host)
{
    uint64_t now_us = host_now_us(host);
    if (host_should_charge_cpu(host)) {
        host->busy_until_us = now_us + host->spent_us;
        host->spent_us = 0;
    }
    if (!has_work(host)) {
        uint64_t next_us = deadlines_next(&host->deadlines);
        if (host->unpublished && next_us > host->published_us + PUBLISH_US) {
            next_us = host->published_us + PUBLISH_US;
        }
        return max_u64(next_us, host->busy_until_us);
    }
    if (host->busy_until_us > now_us) {
        return host->busy_until_us;
    }
    /* Tasks that keep waking each other would freeze the simulated clock unless it advances between
     * runs. With free_cpu_us, it advances only when they have used up that allowance. */
    bool must_advance = is_simulated_time(host) && host->options.free_cpu_us == 0;
    return must_advance ? now_us + RESUME_DELAY_US : now_us;
}

uint64_t script_host_run(struct script_host *host)
{
    if (host_now_us(host) < host->busy_until_us) {
        return host->busy_until_us;
    }
    /* Each simulated instant has its own allowance of free CPU time. */
    if (host->options.free_cpu_us > 0 && host_now_us(host) != host->spent_at_us) {
        host->spent_at_us = host_now_us(host);
        host->spent_us = 0;
    }
    atomic_store_explicit(&host->current_run, ++host->runs, memory_order_relaxed);
    drain_inbox(host);
    host->charged_until_us = host_now_us(host) + host->spent_us;
    run_rounds(host);
    if (host_is_shutting_down(host)) {
        shutdown_update(host);
    }
    publish(host);
    atomic_store_explicit(&host->current_run, 0, memory_order_relaxed);
    return next_run_us(host);
}

/* ---- readers on other threads ---------------------------------------------------------------- */

uint64_t script_host_current_run(const struct script_host *host)
{
    return atomic_load_explicit(&host->current_run, memory_order_relaxed);
}

void script_host_running_app(struct script_host *host, char out[SCRIPT_NAME_MAX])
{
    pthread_mutex_lock(&host->publish_lock);
    const char *name = atomic_load(&host->running_app);
    snprintf(out, SCRIPT_NAME_MAX, "%s", name != NULL ? name : "");
    pthread_mutex_unlock(&host->publish_lock);
}

bool script_host_shutdown_finished(const struct script_host *host)
{
    return atomic_load(&host->phase) == HOST_SHUT_DOWN;
}

uint64_t script_host_shutdown_deadline_us(const struct script_host *host)
{
    return atomic_load(&host->shutdown_until_us);
}

uint64_t script_host_grace_us(const struct script_host *host)
{
    return atomic_load(&host->grace_us);
}

void script_host_stats(const struct script_host *host, struct script_stats *out)
{
    pthread_mutex_t *lock = (pthread_mutex_t *)&host->publish_lock;
    pthread_mutex_lock(lock);
    *out = host->published;
    pthread_mutex_unlock(lock);
    inbox_counts((struct inbox *)&host->inbox, &out->events_waiting, &out->commits_held);
}
