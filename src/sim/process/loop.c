/* Event loop of a simulated process. Handles one event at a time and queues events while the
 * process is paused. */
#include <stdlib.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "sim/process/internal.h"

enum { STOP_TIMEOUT_US = 5000000 };

static void on_wake(void *ctx, uint64_t incarnation);

/* Sets a timer for the node's next deadline, unless an earlier one is pending. */
static void schedule_wake(struct sim_process *p)
{
    uint64_t at_us = sim_clock_true_us(&p->clock, node_deadline(p->node));
    if (at_us < p->wake_us) {
        p->wake_us = at_us;
        world_at(p->world, at_us, on_wake, p, p->incarnations);
    }
}

static void on_wake(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    /* Ignore stale callbacks from rescheduled timers. */
    if (!sim_process_is_current(p, incarnation) || p->wake_us != world_now_us(p->world)) {
        return;
    }
    p->wake_us = UINT64_MAX;
    if (p->paused) {
        return; /* sim_process_resume() sets the timer again. */
    }
    if (node_deadline(p->node) <= sim_clock_now_us(&p->clock)) {
        sim_process_handle(p, &(struct loop_event){.kind = LOOP_EVENT_TICK});
    } else {
        schedule_wake(p);
    }
}

static void on_round(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (!sim_process_is_current(p, incarnation)) {
        return;
    }
    p->round_scheduled = false;
    if (!p->paused) {
        sim_process_handle(p, &(struct loop_event){.kind = LOOP_EVENT_ROUND});
    }
}

static void on_stopped(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (sim_process_is_current(p, incarnation)) {
        sim_process_terminate(p, SIM_END_STOPPED);
    }
}

/* The node makes this call, so it can be freed only in a later event. */
static void shutdown_done(void *ctx)
{
    struct sim_process *p = ctx;
    world_after(p->world, 0, on_stopped, p, p->incarnations);
}

void sim_process_begin_shutdown(struct sim_process *p)
{
    node_shutdown(p->node, STOP_TIMEOUT_US, shutdown_done, p);
}

static void dispatch(struct sim_process *p, struct loop_event *event)
{
    struct node *n = p->node;
    switch (event->kind) {
    case LOOP_EVENT_FRAME:
        node_receive(n, p->options.ids[event->peer], event->bits, event->frame);
        break;
    case LOOP_EVENT_UP:
        node_link_up(n, p->options.ids[event->peer]);
        break;
    case LOOP_EVENT_DOWN:
        node_link_down(n, p->options.ids[event->peer]);
        break;
    case LOOP_EVENT_REJECTED:
        if (event->verdict == ERR_NO_CLUSTER) {
            sim_process_bootstrap_peer(p, event->peer);
        } else {
            node_on_rejected(n, event->verdict);
        }
        break;
    case LOOP_EVENT_BOOTSTRAP:
        node_join(n, slice_bytes(event->frame), NULL);
        break;
    case LOOP_EVENT_EXIT_PROOF:
        node_on_exit_proof(n, p->options.ids[event->peer], event->bits);
        break;
    case LOOP_EVENT_JOB:
        if (p->watch->job_done != NULL) {
            p->watch->job_done(p->watch->ctx, p->options.host, event->ordinal, event->synced);
        }
        event->job->done(event->job);
        break;
    case LOOP_EVENT_CALL:
        node_call(n, slice_bytes(event->method), slice_bytes(event->frame), event->reply,
                  event->ctx);
        break;
    case LOOP_EVENT_TICK:
        node_tick(n);
        break;
    case LOOP_EVENT_ROUND:
        p->round_wanted = false;
        node_round_end(n);
        break;
    case LOOP_EVENT_STOP:
        sim_process_begin_shutdown(p);
        break;
    case LOOP_EVENT_SCRIPTS:
        sim_scripts_drain(p->scripts);
        break;
    }
}

static void process_event(struct sim_process *p, struct loop_event *event)
{
    ASSERT(p->node != NULL);
    ASSERT(!p->paused);
    world_mix(p->world, (uint64_t)event->kind << 8 | p->options.host, event->peer);
    if (event->kind == LOOP_EVENT_FRAME) {
        world_mix_bytes(p->world, slice_bytes(event->frame));
    }
    dispatch(p, event);
    sim_process_after_event(p);
}

void sim_process_after_event(struct sim_process *p)
{
    if (p->round_wanted && !p->round_scheduled) {
        p->round_scheduled = true;
        world_after(p->world, sim_span_sample(p->options.round_delay, &p->rng), on_round, p,
                    p->incarnations);
    }
    schedule_wake(p);
    if (p->watch->handled != NULL) {
        p->watch->handled(p->watch->ctx, p->options.host);
    }
}

/* ---- the backlog ----------------------------------------------------------------------------- */

static void enqueue_event(struct sim_process *p, const struct loop_event *event)
{
    struct loop_event *copy = NEW(struct loop_event);
    *copy = *event;
    copy->frame = slice_ref(event->frame);
    copy->method = slice_ref(event->method);
    STAILQ_INSERT_TAIL(&p->backlog, copy, link);
}

static void loop_event_free(struct loop_event *event)
{
    slice_close(&event->frame);
    slice_close(&event->method);
    free(event);
}

void sim_process_handle(struct sim_process *p, struct loop_event *event)
{
    if (p->paused || !STAILQ_EMPTY(&p->backlog)) {
        enqueue_event(p, event);
    } else {
        process_event(p, event);
    }
}

void sim_process_drop_backlog(struct sim_process *p)
{
    struct loop_event *event;
    while ((event = STAILQ_FIRST(&p->backlog)) != NULL) {
        STAILQ_REMOVE_HEAD(&p->backlog, link);
        if (event->kind == LOOP_EVENT_CALL) {
            event->reply(event->ctx, &(struct node_reply){.err = ERR_UNREACHABLE});
        }
        loop_event_free(event);
    }
}

void sim_process_reset_loop(struct sim_process *p)
{
    p->paused = false;
    p->round_wanted = p->round_scheduled = false;
    p->wake_us = UINT64_MAX;
    p->known_peers = 0;
    p->failed = false;
}

/* ---- pauses ---------------------------------------------------------------------------------- */

void sim_process_pause(struct sim_process *p)
{
    if (p->node != NULL) {
        p->paused = true;
    }
}

/* Handles one queued event and reschedules itself, so that a fault can strike between any two. */
static void on_resumed(void *ctx, uint64_t incarnation)
{
    struct sim_process *p = ctx;
    if (!sim_process_is_current(p, incarnation) || p->paused || STAILQ_EMPTY(&p->backlog)) {
        return;
    }
    struct loop_event *event = STAILQ_FIRST(&p->backlog);
    STAILQ_REMOVE_HEAD(&p->backlog, link);
    process_event(p, event);
    loop_event_free(event);
    world_after(p->world, 0, on_resumed, p, incarnation);
}

void sim_process_resume(struct sim_process *p)
{
    if (p->node == NULL || !p->paused) {
        return;
    }
    p->paused = false;
    sim_scripts_resume(p->scripts);
    /* After a pause, a real loop may process either overdue timers or frames first. */
    if (rng_chance(&p->rng, 0.5)) {
        process_event(p, &(struct loop_event){.kind = LOOP_EVENT_TICK});
    }
    world_after(p->world, 0, on_resumed, p, p->incarnations);
    schedule_wake(p);
    if (p->round_wanted && !p->round_scheduled) {
        p->round_scheduled = true;
        world_after(p->world, 0, on_round, p, p->incarnations);
    }
}

void sim_process_clock_changed(struct sim_process *p)
{
    if (p->node != NULL && !p->paused) {
        schedule_wake(p);
    }
    sim_scripts_clock_changed(p->scripts); /* Supervisors run even while the node is paused. */
    sim_cleanups_clock_changed(p);
}
