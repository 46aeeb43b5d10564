#include "sim/process/cleanups.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/min.h"
#include "base/text.h"
#include "sim/process/internal.h"
#include "sim/sim_programs.h"

enum { POLL_US = 1000 };
/* Special times for schedule(). */
enum { AT_ONCE = 0 };
#define NEVER UINT64_MAX

/* A registered command. port/process.h has the rules for ordering and retries. Times are on the
 * host's clock. */
struct sim_cleanup {
    struct sim_process *process;
    uint64_t incarnation;
    struct sim_cleanup_owner owner; /* zeroed once the node has exited */
    struct sim_command command;
    struct process_scopes scopes;
    struct process_cleanup spec;
    enum {
        ARMED,    /* waiting for a trigger or the deadline */
        DUE,      /* waiting for the processes that precede it, or for a retry */
        RUNNING,  /* an attempt is in progress */
        FINISHED, /* no attempt follows; the next step reports the outcome */
    } state;
    /* An armed command becomes due at this time, and retries end spec.timeout_us after it. The
     * first attempt of a leader-only command resets it. */
    uint64_t deadline_us;
    uint64_t step_us;  /* time of the next step, or NEVER */
    uint32_t attempts; /* number of attempts that have ended */
    uint64_t run;      /* current attempt, in sim_programs */
    int status;        /* outcome of the current or last attempt */
    bool lease_failed; /* this or another command of the same lease failed */
    LIST_ENTRY(sim_cleanup) link;
};

struct sim_failed_cleanup {
    uint64_t incarnation;
    char label[PROCESS_LABEL_BYTES];
    char cause[PROCESS_CAUSE_BYTES];
    LIST_ENTRY(sim_failed_cleanup) link;
};

static void on_timer(void *ctx, uint64_t unused);

static uint64_t now_us(const struct sim_cleanup *c)
{
    return sim_clock_now_us(&c->process->clock);
}

/* Returns false once the node that registered the command has exited. */
static bool has_owner(const struct sim_cleanup *c)
{
    return c->owner.ctx != NULL;
}

static uint64_t innermost_scope(const struct sim_cleanup *c)
{
    return c->scopes.ids[0];
}

/* Sets the time of the next step. The step runs a microsecond later, after the other events of that
 * instant. Earlier timers still fire, but find nothing due. */
static void schedule(struct sim_cleanup *c, uint64_t step_us)
{
    struct sim_process *p = c->process;
    c->step_us = step_us;
    const uint64_t at_us = sim_clock_true_us(&p->clock, step_us);
    if (at_us != NEVER) {
        world_at(p->world, max_u64(at_us, world_now_us(p->world)) + 1, on_timer, p, 0);
    }
}

/* Returns true if `other` belongs to a scope within the innermost scope of c, or to the same scope
 * with a higher position. */
static bool must_precede(const struct sim_cleanup *other, const struct sim_cleanup *c)
{
    if (other->incarnation != c->incarnation) {
        return false;
    }
    for (uint32_t i = 0; i < other->scopes.count; i++) {
        if (other->scopes.ids[i] == innermost_scope(c)) {
            const bool is_nested = i > 0;
            return is_nested || other->spec.position > c->spec.position;
        }
    }
    return false;
}

static bool is_blocked(const struct sim_cleanup *c)
{
    const struct sim_cleanup *other;
    LIST_FOREACH (other, &c->process->cleanups, link) {
        if (other->state != FINISHED && must_precede(other, c)) {
            return true;
        }
    }
    return has_owner(c) && c->owner.has_processes(c->owner.ctx, innermost_scope(c));
}

/* Schedules the end of the current attempt for the time at which the program exits or is killed. On
 * entry, step_us is the latest time at which the attempt may end. */
static void schedule_exit(void *ctx, const struct sim_program *program)
{
    struct sim_cleanup *c = ctx;
    uint64_t exit_us =
        program->forever ? NEVER : now_us(c) + sim_span_sample(program->run, &c->process->rng);
    c->status = exit_us <= c->step_us ? program->code : -SIGKILL;
    schedule(c, min_u64(exit_us, c->step_us));
}

static void begin_attempt(struct sim_cleanup *c)
{
    struct sim_process *p = c->process;
    const struct sim_program *program =
        sim_programs_find(p->options.programs, p->options.host, c->command.argv[0]);
    const bool is_first = c->attempts == 0;
    const bool is_leader_only = c->spec.group != 0;
    if (is_first && is_leader_only) { /* Its retry period begins with the first attempt. */
        c->deadline_us = now_us(c);
    }
    /* The first attempt gets the full timeout. A retry must also end with the retry period. */
    uint64_t from_us = is_first ? now_us(c) : min_u64(now_us(c), c->deadline_us);
    c->step_us = from_us + c->spec.timeout_us;
    c->state = RUNNING;
    c->run = sim_process_begin_run(p, &c->command, 0);
    schedule_exit(c, program);
    sim_programs_call_handler(p->options.programs, c->run, &program->handler, c->command.argv,
                              (struct sim_run_waiter){.resume = schedule_exit, .ctx = c});
}

static struct sim_failed_cleanup *find_failure(const struct sim_process *p, uint64_t incarnation,
                                               const char *label)
{
    struct sim_failed_cleanup *f;
    LIST_FOREACH (f, &p->failed_cleanups, link) {
        if (f->incarnation == incarnation && strcmp(f->label, label) == 0) {
            return f;
        }
    }
    return NULL;
}

void sim_cleanups_record_failed(struct sim_process *p, uint64_t incarnation,
                                const struct process_failed_cleanup *failure)
{
    struct sim_failed_cleanup *f = find_failure(p, incarnation, failure->label);
    if (f == NULL) {
        f = NEW(struct sim_failed_cleanup);
        f->incarnation = incarnation;
        text_copy(f->label, sizeof f->label, failure->label);
        LIST_INSERT_HEAD(&p->failed_cleanups, f, link);
    }
    if (failure->cause[0] != 0) {
        text_copy(f->cause, sizeof f->cause, failure->cause);
    }
}

/* Records a failure under the label of the command. A success removes an earlier failure. */
static void record_outcome(const struct sim_cleanup *c)
{
    struct sim_failed_cleanup *earlier = find_failure(c->process, c->incarnation, c->spec.label);
    if (c->status != 0) {
        const struct process_failed_cleanup failure = {.label = c->spec.label, .cause = ""};
        sim_cleanups_record_failed(c->process, c->incarnation, &failure);
    } else if (earlier != NULL) {
        LIST_REMOVE(earlier, link);
        free(earlier);
    }
}

static void report_failed_attempt(const struct sim_cleanup *c)
{
    const bool was_killed = c->status < 0;
    char line[32];
    snprintf(line, sizeof line, "exit status %d\n", c->status);
    c->owner.on_failure(c->owner.ctx, was_killed ? "timed out\n" : line);
}

static void end_attempt(struct sim_cleanup *c)
{
    sim_process_end_run(c->process, c->run, c->status);
    if (c->status != 0 && has_owner(c)) {
        report_failed_attempt(c);
    }
    c->attempts++;
    uint64_t retry_us = now_us(c) + process_cleanup_retry_us(c->attempts);
    const uint64_t retries_end_us = c->deadline_us + c->spec.timeout_us;
    if (c->status != 0 && retry_us < retries_end_us) {
        c->state = DUE;
        schedule(c, retry_us);
        return;
    }
    record_outcome(c);
    c->state = FINISHED;
    schedule(c, AT_ONCE);
}

static bool has_same_lease(const struct sim_cleanup *a, const struct sim_cleanup *b)
{
    return memcmp(a->spec.secret, b->spec.secret, sizeof a->spec.secret) == 0;
}

/* Frees an orphaned command. The last command of a lease reports to the guardian whether all of
 * them succeeded, so the others pass their outcome on. */
static void reap_orphan(struct sim_cleanup *c)
{
    bool is_last = true;
    struct sim_cleanup *other;
    LIST_FOREACH (other, &c->process->cleanups, link) {
        if (other != c && has_same_lease(other, c)) {
            other->lease_failed |= c->lease_failed;
            is_last = false;
        }
    }
    if (is_last) {
        sim_process_guardian_on_cleanup(c->process, c->incarnation, c->spec.secret,
                                        !c->lease_failed);
    }
    sim_cleanup_free(c);
}

/* May free c. */
static void step(struct sim_cleanup *c)
{
    c->step_us = NEVER;
    switch (c->state) {
    case ARMED:
        sim_cleanup_trigger(c);
        break;
    case DUE:
        if (is_blocked(c)) {
            schedule(c, now_us(c) + POLL_US);
        } else {
            begin_attempt(c);
        }
        break;
    case RUNNING:
        end_attempt(c);
        break;
    case FINISHED:
        c->lease_failed |= c->status != 0;
        if (has_owner(c)) {
            c->owner.on_exit(c->owner.ctx, c->status != 0);
        } else {
            reap_orphan(c);
        }
        break;
    }
}

static void on_timer(void *ctx, uint64_t unused)
{
    struct sim_process *p = ctx;
    (void)unused;
    for (struct sim_cleanup *c = LIST_FIRST(&p->cleanups), *next; c != NULL; c = next) {
        next = LIST_NEXT(c, link);
        if (now_us(c) >= c->step_us) {
            step(c);
        }
    }
}

struct sim_cleanup *sim_cleanup_new(struct sim_process *p, const struct process_spec *spec,
                                    const struct sim_cleanup_owner *owner)
{
    struct sim_cleanup *c = NEW(struct sim_cleanup);
    *c = (struct sim_cleanup){.process = p,
                              .incarnation = p->incarnations,
                              .owner = *owner,
                              .scopes = spec->scopes,
                              .spec = spec->cleanup};
    sim_command_init(&c->command, spec);
    LIST_INSERT_HEAD(&p->cleanups, c, link);
    sim_cleanup_set_deadline(c, process_deadline_us(spec->lease_until_us, spec->hold_until_us));
    return c;
}

void sim_cleanup_free(struct sim_cleanup *c)
{
    LIST_REMOVE(c, link);
    sim_command_close(&c->command);
    free(c);
}

void sim_cleanup_set_deadline(struct sim_cleanup *c, uint64_t deadline_us)
{
    if (c->state == ARMED) {
        c->deadline_us = deadline_us;
        schedule(c, deadline_us);
    }
}

void sim_cleanup_trigger(struct sim_cleanup *c)
{
    if (c->state == ARMED) {
        c->state = DUE;
        schedule(c, AT_ONCE);
    }
}

void sim_cleanup_orphan(struct sim_cleanup *c)
{
    c->owner = (struct sim_cleanup_owner){0};
    sim_cleanup_trigger(c);
    if (c->state == FINISHED) { /* The node will no longer free it, so reap_orphan() must. */
        schedule(c, AT_ONCE);
    }
}

bool sim_cleanups_has_group(const struct sim_process *p, uint64_t group)
{
    const struct sim_cleanup *c;
    LIST_FOREACH (c, &p->cleanups, link) {
        if (c->spec.group == group && c->state != FINISHED) {
            return true;
        }
    }
    return false;
}

enum err sim_cleanups_each_failed(const struct sim_process *p, process_failure_fn *visit, void *ctx)
{
    const struct sim_failed_cleanup *f;
    LIST_FOREACH (f, &p->failed_cleanups, link) {
        visit(ctx, &(struct process_failed_cleanup){.label = f->label, .cause = f->cause});
    }
    const struct sim_cleanup *c;
    LIST_FOREACH (c, &p->cleanups, link) {
        if (c->incarnation != p->incarnations && c->state != FINISHED) {
            return ERR_BUSY;
        }
    }
    return ERR_OK;
}

void sim_cleanups_forget_failed(struct sim_process *p, const char *label)
{
    for (struct sim_failed_cleanup *f = LIST_FIRST(&p->failed_cleanups), *next; f != NULL;
         f = next) {
        next = LIST_NEXT(f, link);
        if (label == NULL || (f->incarnation == p->incarnations && strcmp(f->label, label) == 0)) {
            LIST_REMOVE(f, link);
            free(f);
        }
    }
}

void sim_cleanups_clock_changed(struct sim_process *p)
{
    struct sim_cleanup *c;
    LIST_FOREACH (c, &p->cleanups, link) {
        schedule(c, c->step_us);
    }
}

void sim_cleanups_kill(struct sim_process *p)
{
    sim_cleanups_forget_failed(p, NULL);
    for (struct sim_cleanup *c = LIST_FIRST(&p->cleanups), *next; c != NULL; c = next) {
        next = LIST_NEXT(c, link);
        if (c->state == RUNNING) {
            sim_process_end_run(p, c->run, -SIGKILL);
        }
        sim_cleanup_free(c);
    }
}
