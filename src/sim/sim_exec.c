#include "sim/sim_exec.h"

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>

#include "base/alloc.h"
#include "base/min.h"
#include "script/script.h"
#include "sim/process/internal.h"
#include "sim/sim_programs.h"
#include "wire/writer.h"

/* Process startup latency. */
enum { SPAWN_US_MIN = 200, SPAWN_US_MAX = 3000 };
/* Delay from a release until the whole process tree has exited. */
enum { RELEASE_US_MIN = 100, RELEASE_US_MAX = 20000 };
#define NEVER UINT64_MAX

/* A pending wait() call. */
struct waiter {
    uint64_t call;
    STAILQ_ENTRY(waiter) link;
};

enum child_state {
    CHILD_STARTING, /* The start has been requested, and on_spawn() has not performed it yet. */
    CHILD_RUNNING,
    CHILD_CLEANUP, /* A cleanup command, which its sim_cleanup runs when it is triggered. */
    CHILD_EXITED,  /* The child has exited or has failed to start. */
};

/* The standard output or standard error of a child. */
struct output {
    bool is_captured;     /* the script may read it */
    struct slice text;    /* everything that the child has written */
    uint64_t read_call;   /* pending read call, or 0 */
    uint64_t read_offset; /* position in the text at which that call reads */
};

struct child {
    struct sim_exec *exec;
    uint64_t id;
    struct sim_command command;
    uint64_t start_call;
    uint64_t action;            /* see script_actions.h */
    struct sim_program program; /* its output points into outputs, until the run begins */
    uint64_t token;             /* leader's fencing token, or 0 */
    /* Earlier of the two deadlines below, on the host's clock, or NEVER. */
    uint64_t deadline_us;
    uint64_t lease_until_us; /* leader lease expiry */
    uint64_t hold_until_us;  /* lock expiry, or 0 */
    enum child_state state;
    struct process_scopes scopes;
    struct sim_cleanup *cleanup; /* NULL for an ordinary process */
    bool has_started;
    uint64_t run;    /* in sim_programs; valid if has_started */
    uint64_t end_us; /* scheduled exit in true time, or NEVER */
    int status;      /* scheduled or actual exit code, or negated signal number */
    struct output outputs[PROCESS_STREAMS];
    STAILQ_HEAD(, waiter) waiters;
    bool released;         /* free the record after exit */
    uint64_t release_call; /* pending release call, or 0 */
    LIST_ENTRY(child) link;
};

struct sim_exec {
    struct sim_process *process;
    uint64_t incarnation;
    struct script_host *host;
    struct rng rng;
    struct process_port port;
    LIST_HEAD(, child) children;
};

/* ---- lookup and replies ---------------------------------------------------------------------- */

static struct world *get_world(const struct sim_exec *exec)
{
    return exec->process->world;
}

/* Returns a timer key that identifies the child across incarnations. */
static uint64_t timer_key(const struct child *c)
{
    return c->exec->incarnation << 32 | (c->id & UINT32_MAX);
}

static struct child *find_child(struct sim_exec *exec, uint64_t id)
{
    struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->id == id) {
            return c;
        }
    }
    return NULL;
}

/* Returns the child of a timer_key(), or NULL if the child has been freed or its node has
 * exited. */
static struct child *find_by_key(struct sim_process *p, uint64_t key)
{
    struct sim_exec *exec = sim_scripts_exec(p->scripts);
    if (exec == NULL || exec->incarnation != key >> 32) {
        return NULL;
    }
    return find_child(exec, key & UINT32_MAX);
}

static void send_reply_take(struct sim_exec *exec, uint64_t call, enum err err, const char *message,
                            struct buffer *result)
{
    script_host_reply(exec->host, call, err, message, slice_copy(buffer_bytes(result)));
    buffer_close(result);
}

static void reply_error(struct sim_exec *exec, uint64_t call, enum err err, const char *message)
{
    send_reply_take(exec, call, err, message, &(struct buffer){0});
}

static void reply_ok(struct sim_exec *exec, uint64_t call)
{
    send_reply_take(exec, call, ERR_OK, NULL, &(struct buffer){0});
}

static void reply_pid(struct sim_exec *exec, uint64_t call, uint64_t pid)
{
    struct buffer result = {0};
    write_u64(&result, pid);
    send_reply_take(exec, call, ERR_OK, NULL, &result);
}

/* ---- child lifecycle ------------------------------------------------------------------------- */

/* Answers the pending read of a stream, if any, with data or with nil for the end of the stream.
 * Leaves it pending while more output may come. */
static void serve_reader(struct child *c, enum process_stream stream)
{
    struct output *output = &c->outputs[stream];
    const uint64_t call = output->read_call, from = output->read_offset;
    const size_t size = output->is_captured ? output->text.size : 0;
    const bool must_wait = from >= size && output->is_captured && c->state != CHILD_EXITED;
    if (call == 0 || must_wait) {
        return;
    }
    output->read_call = 0;
    struct buffer result = {0};
    if (from < size) {
        write_bin(&result,
                  bytes_of(output->text.data + from, min_u64(size - from, PROCESS_UNREAD_MAX)));
    } else {
        write_nil(&result);
    }
    send_reply_take(c->exec, call, ERR_OK, NULL, &result);
}

/* Replaces the text of a stream and serves its reader. `text` may point into the previous text. */
static void set_output(struct child *c, enum process_stream stream, struct bytes text)
{
    const struct slice copy = slice_copy(text);
    slice_close(&c->outputs[stream].text);
    c->outputs[stream].text = copy;
    serve_reader(c, stream);
}

static void reply_exit_status(struct child *c, uint64_t call)
{
    struct buffer result = {0};
    write_array(&result, 2);
    write_i64(&result, c->status);
    write_text(&result, "");
    script_actions_set_status(c->exec->process->options.actions, c->action, c->status);
    script_actions_on_reply(c->exec->process->options.actions, c->action, ERR_OK);
    send_reply_take(c->exec, call, ERR_OK, NULL, &result);
}

/* Removes the oldest waiter and returns its call, or 0 if there is none. */
static uint64_t pop_waiter(struct child *c)
{
    struct waiter *w = STAILQ_FIRST(&c->waiters);
    if (w == NULL) {
        return 0;
    }
    uint64_t call = w->call;
    STAILQ_REMOVE_HEAD(&c->waiters, link);
    free(w);
    return call;
}

static void child_free(struct child *c)
{
    sim_command_close(&c->command);
    if (c->cleanup != NULL) {
        sim_cleanup_free(c->cleanup);
    }
    while (!STAILQ_EMPTY(&c->waiters)) {
        pop_waiter(c);
    }
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        slice_close(&c->outputs[i].text);
    }
    free(c);
}

/* Completes the release call and frees the child. */
static void finish_release(struct child *c)
{
    if (c->release_call != 0) {
        reply_ok(c->exec, c->release_call);
    }
    LIST_REMOVE(c, link);
    child_free(c);
}

static void record_exit(struct child *c, int status)
{
    if (c->state == CHILD_RUNNING) {
        sim_process_end_run(c->exec->process, c->run, status);
    }
    c->state = CHILD_EXITED;
    c->status = status;
}

/* Terminates the child and notifies its waiters. May free c. */
static void exit_and_notify(struct child *c, int status)
{
    record_exit(c, status);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        serve_reader(c, (enum process_stream)i);
    }
    uint64_t call;
    while ((call = pop_waiter(c)) != 0) {
        reply_exit_status(c, call);
    }
    if (c->released) {
        finish_release(c);
    }
}

/* Timers cannot be canceled, so this ignores the timer of an exit that has been rescheduled. */
static void on_exit_due(void *ctx, uint64_t key)
{
    struct child *c = find_by_key(ctx, key);
    if (c != NULL && c->state == CHILD_RUNNING && world_now_us(get_world(c->exec)) >= c->end_us) {
        exit_and_notify(c, c->status);
    }
}

static void schedule_exit(struct child *c, uint64_t end_us, int status)
{
    c->end_us = end_us;
    c->status = status;
    world_at(get_world(c->exec), end_us, on_exit_due, c->exec->process, timer_key(c));
}

static bool is_overdue(const struct child *c)
{
    return c->deadline_us != NEVER && sim_clock_now_us(&c->exec->process->clock) >= c->deadline_us;
}

static void on_deadline(void *ctx, uint64_t key);

/* Schedules a check at the child's deadline. */
static void arm_deadline(struct child *c)
{
    if (c->deadline_us != NEVER) {
        uint64_t at_us = sim_clock_true_us(&c->exec->process->clock, c->deadline_us);
        uint64_t now_us = world_now_us(get_world(c->exec));
        world_at(get_world(c->exec), max_u64(at_us, now_us + 1), on_deadline, c->exec->process,
                 timer_key(c));
    }
}

/* Kills the child, unless its deadline has been extended since the timer was set. */
static void on_deadline(void *ctx, uint64_t key)
{
    struct child *c = find_by_key(ctx, key);
    if (c == NULL || c->state != CHILD_RUNNING) {
        return;
    }
    if (is_overdue(c)) {
        exit_and_notify(c, -SIGKILL);
    } else {
        arm_deadline(c);
    }
}

static struct call_fault get_fault(const struct child *c)
{
    return script_actions_fault(c->exec->process->options.actions, c->action);
}

/* Sets the output and the end of a run from the mock's definition or from the result of its
 * handler. */
static void apply_result(void *ctx, const struct sim_program *result)
{
    struct child *c = ctx;
    const struct call_fault fault = get_fault(c);
    const uint64_t now_us = world_now_us(get_world(c->exec));
    uint64_t end_us =
        result->forever ? NEVER : now_us + sim_span_sample(result->run, &c->exec->rng);
    struct bytes output = result->output;
    int code = result->code;
    if (fault.kind == CALL_FAULT_PARTIAL) {
        output.size /= 2;
        end_us = min_u64(end_us, now_us + fault.delay_us);
        code = fault.status;
    } else if (fault.kind == CALL_FAULT_SLOW && end_us != NEVER) {
        end_us += fault.delay_us;
    }
    set_output(c, PROCESS_STDOUT, output);
    set_output(c, PROCESS_STDERR, result->errors);
    /* While a handler was running, a signal may already have scheduled an earlier exit. */
    if (end_us < c->end_us) {
        schedule_exit(c, end_us, code);
    }
}

static void begin_run(struct child *c)
{
    struct sim_process *p = c->exec->process;
    const struct call_fault fault = get_fault(c);
    c->state = CHILD_RUNNING;
    c->has_started = true;
    c->run = sim_process_begin_run(p, &c->command, c->token);
    c->end_us = NEVER;
    if (fault.kind == CALL_FAULT_ERROR) {
        apply_result(c, &(struct sim_program){
                            .run = {.min_us = fault.delay_us, .max_us = fault.delay_us + 1},
                            .code = fault.status,
                            .errors = bytes_of_string("simulated failure\n")});
    } else if (c->program.handler.submit == NULL) {
        apply_result(c, &c->program);
    } else {
        sim_programs_call_handler(p->options.programs, c->run, &c->program.handler, c->command.argv,
                                  (struct sim_run_waiter){.resume = apply_result, .ctx = c});
    }
    script_actions_on_effect(p->options.actions, c->action);
    arm_deadline(c);
}

/* Fails the start because the test has injected a refusal. */
static void refuse_start(struct child *c)
{
    struct errmsg errmsg;
    err_format(&errmsg, ERR_NOT_FOUND, "cannot run %s: No such file or directory",
               c->command.argv[0]);
    c->state = CHILD_EXITED;
    script_actions_on_reply(c->exec->process->options.actions, c->action, ERR_NOT_FOUND);
    reply_error(c->exec, c->start_call, ERR_NOT_FOUND, errmsg.text);
}

/* Fails the start of a child whose leader lease or lock has already expired. */
static void refuse_overdue_start(struct child *c)
{
    c->state = CHILD_EXITED;
    if (sim_clock_now_us(&c->exec->process->clock) < c->lease_until_us) {
        reply_error(c->exec, c->start_call, ERR_FENCED, "the required lock was lost");
    } else {
        reply_error(c->exec, c->start_call, ERR_NOT_LEADER, "the lease has expired");
    }
}

static void on_spawn(void *ctx, uint64_t key)
{
    struct child *c = find_by_key(ctx, key);
    /* If the node is paused, sim_exec_resume() schedules the start again. */
    if (c == NULL || c->state != CHILD_STARTING || c->exec->process->paused) {
        return;
    }
    struct sim_exec *exec = c->exec;
    struct sim_process *p = exec->process;
    if (is_overdue(c)) {
        refuse_overdue_start(c);
        return;
    }
    if (get_fault(c).kind == CALL_FAULT_REFUSE) {
        refuse_start(c);
        return;
    }
    begin_run(c);
    reply_pid(exec, c->start_call, sim_programs_run(p->options.programs, c->run)->number);
}

/* ---- cleanup commands ------------------------------------------------------------------------ */

static bool has_processes(void *ctx, uint64_t scope)
{
    const struct child *self = ctx, *c;
    LIST_FOREACH (c, &self->exec->children, link) {
        /* A paused node has not started its pending programs, so a cleanup does not wait for them. */
        bool exists =
            c->state == CHILD_RUNNING || (c->state == CHILD_STARTING && !c->exec->process->paused);
        if (!exists) {
            continue;
        }
        for (uint32_t i = 0; i < c->scopes.count; i++) {
            if (c->scopes.ids[i] == scope) {
                return true;
            }
        }
    }
    return false;
}

/* Appends the description of a failed attempt to the command's output. */
static void on_cleanup_failure(void *ctx, const char *line)
{
    struct child *c = ctx;
    struct buffer text = {0};
    buffer_add_bytes(&text, slice_bytes(c->outputs[PROCESS_STDOUT].text));
    buffer_add(&text, line, strlen(line));
    set_output(c, PROCESS_STDOUT, buffer_bytes(&text));
    buffer_close(&text);
}

static void on_cleanup_exit(void *ctx, int status)
{
    exit_and_notify(ctx, status);
}

/* Registers the child as a cleanup command. No process exists yet, so the reply has PID 0. */
static void register_cleanup(struct child *c, const struct process_spec *spec)
{
    const struct sim_cleanup_owner owner = {.ctx = c,
                                            .has_processes = has_processes,
                                            .on_failure = on_cleanup_failure,
                                            .on_exit = on_cleanup_exit};
    c->state = CHILD_CLEANUP;
    c->cleanup = sim_cleanup_new(c->exec->process, spec, &owner);
    reply_pid(c->exec, c->start_call, 0);
}

/* ---- port operations ------------------------------------------------------------------------- */

static bool has_free_slot(const struct sim_exec *exec)
{
    uint32_t running = 0;
    const struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->state != CHILD_EXITED) {
            running++;
        }
    }
    return running < PROCESS_RUNNING_MAX;
}

static enum process_user_state port_check_user(void *ctx, const char *user)
{
    const struct sim_process *p = ((const struct sim_exec *)ctx)->process;
    return sim_programs_is_user_allowed(p->options.programs, p->options.host, user)
               ? PROCESS_USER_ALLOWED
               : PROCESS_USER_NOT_ALLOWED;
}

static enum err port_each_failed_cleanup(void *ctx, process_failure_fn *visit, void *visit_ctx)
{
    return sim_cleanups_each_failed(((const struct sim_exec *)ctx)->process, visit, visit_ctx);
}

static bool port_record_failed_cleanup(void *ctx, const struct process_failed_cleanup *failure)
{
    struct sim_process *p = ((struct sim_exec *)ctx)->process;
    sim_cleanups_record_failed(p, p->incarnations, failure);
    return true;
}

static void port_forget_failed_cleanups(void *ctx, const char *label)
{
    sim_cleanups_forget_failed(((struct sim_exec *)ctx)->process, label);
}

static bool port_has_cleanup(void *ctx, uint64_t group)
{
    return sim_cleanups_has_group(((const struct sim_exec *)ctx)->process, group);
}

static struct child *add_child(struct sim_exec *exec, uint64_t call, uint64_t id,
                               const struct process_spec *spec, const struct sim_program *program)
{
    struct child *c = NEW(struct child);
    *c = (struct child){.exec = exec,
                        .id = id,
                        .scopes = spec->scopes,
                        .start_call = call,
                        .program = *program,
                        .token = spec->token,
                        .deadline_us =
                            process_deadline_us(spec->lease_until_us, spec->hold_until_us),
                        .lease_until_us = spec->lease_until_us,
                        .hold_until_us = spec->hold_until_us};
    sim_command_init(&c->command, spec);
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        c->outputs[i].is_captured = spec->read[i];
    }
    STAILQ_INIT(&c->waiters);
    LIST_INSERT_HEAD(&exec->children, c, link);
    return c;
}

static void schedule_spawn(struct child *c, const struct process_spec *spec)
{
    struct sim_exec *exec = c->exec;
    struct sim_process *p = exec->process;
    c->action = script_actions_begin_program(
        p->options.actions,
        (struct script_action_origin){.scripts = exec->host, .host = p->options.host}, spec->argv);
    /* The test may replace the definition before the child starts, so its output is copied. */
    c->outputs[PROCESS_STDOUT].text = slice_copy(c->program.output);
    c->outputs[PROCESS_STDERR].text = slice_copy(c->program.errors);
    c->program.output = slice_bytes(c->outputs[PROCESS_STDOUT].text);
    c->program.errors = slice_bytes(c->outputs[PROCESS_STDERR].text);
    world_after(p->world, rng_range(&exec->rng, SPAWN_US_MIN, SPAWN_US_MAX), on_spawn, p,
                timer_key(c));
}

static void port_start(void *ctx, uint64_t call, uint64_t id, const struct process_spec *spec)
{
    struct sim_exec *exec = ctx;
    struct sim_process *p = exec->process;
    const struct sim_program *program =
        sim_programs_find(p->options.programs, p->options.host, spec->argv[0]);
    if (program == NULL) {
        struct errmsg errmsg;
        err_format(&errmsg, ERR_NOT_FOUND,
                   "cannot run %s: the scenario has no such program (c:program(\"%s\", { ... }))",
                   spec->argv[0], spec->argv[0]);
        reply_error(exec, call, ERR_NOT_FOUND, errmsg.text);
        return;
    }
    if (!has_free_slot(exec)) {
        reply_error(exec, call, ERR_BUSY, "too many processes are already running");
        return;
    }
    struct child *c = add_child(exec, call, id, spec, program);
    const bool is_cleanup = spec->cleanup.timeout_us != 0;
    if (is_cleanup) {
        register_cleanup(c, spec);
    } else {
        schedule_spawn(c, spec);
    }
}

static struct child *find_or_fail(struct sim_exec *exec, uint64_t call, uint64_t id)
{
    struct child *c = find_child(exec, id);
    if (c == NULL) {
        reply_error(exec, call, ERR_NOT_FOUND, "no such process");
    }
    return c;
}

static void port_read(void *ctx, uint64_t call, uint64_t id, struct process_read what)
{
    struct child *c = find_or_fail(ctx, call, id);
    if (c == NULL) {
        return;
    }
    if (c->outputs[what.stream].read_call != 0) {
        reply_error(ctx, c->outputs[what.stream].read_call, ERR_CANCELED,
                    "superseded by another read");
    }
    c->outputs[what.stream].read_call = call;
    c->outputs[what.stream].read_offset = what.offset;
    serve_reader(c, what.stream);
}

static void port_write(void *ctx, uint64_t call, uint64_t id, struct bytes data)
{
    struct child *c = find_or_fail(ctx, call, id);
    if (c == NULL) {
        return;
    }
    /* A test must also see the input of a mock that has exited without reading it. */
    if (c->has_started) {
        sim_programs_write_input(c->exec->process->options.programs, c->run, data);
    }
    if (c->state == CHILD_RUNNING) {
        reply_ok(ctx, call);
    } else {
        reply_error(ctx, call, ERR_IO, "the process has closed its input");
    }
}

static void port_wait(void *ctx, uint64_t call, uint64_t id)
{
    struct child *c = find_or_fail(ctx, call, id);
    if (c == NULL) {
        return;
    }
    if (c->state == CHILD_EXITED) {
        reply_exit_status(c, call);
    } else {
        struct waiter *w = NEW(struct waiter);
        w->call = call;
        STAILQ_INSERT_TAIL(&c->waiters, w, link);
    }
}

static void port_close_input(void *ctx, uint64_t id)
{
    struct child *c = find_child(ctx, id);
    if (c != NULL && c->state == CHILD_RUNNING) {
        sim_programs_close_input(c->exec->process->options.programs, c->run);
    }
}

/* No-op, because mock programs write all output at startup. */
static void port_close_output(void *ctx, uint64_t id)
{
    (void)ctx, (void)id;
}

static void deliver_signal(struct child *c, int number)
{
    uint64_t now_us = world_now_us(get_world(c->exec));
    if (number == SIGKILL || c->program.stopping == SIM_STOP_TERMINATES) {
        schedule_exit(c, now_us, -number);
    } else if (c->program.stopping == SIM_STOP_EXITS && now_us + c->program.stop_us < c->end_us) {
        schedule_exit(c, now_us + c->program.stop_us, 0);
    }
}

static void port_signal(void *ctx, uint64_t id, int number)
{
    struct child *c = find_child(ctx, id);
    if (c == NULL) {
        return;
    }
    if (c->state == CHILD_CLEANUP) {
        sim_cleanup_trigger(c->cleanup);
    } else if (c->state == CHILD_RUNNING) {
        deliver_signal(c, number);
    }
}

static void cancel_pending_calls(struct child *c)
{
    for (int i = 0; i < PROCESS_STREAMS; i++) {
        if (c->outputs[i].read_call != 0) {
            reply_error(c->exec, c->outputs[i].read_call, ERR_CANCELED, NULL);
            c->outputs[i].read_call = 0;
        }
    }
    uint64_t waiting;
    while ((waiting = pop_waiter(c)) != 0) {
        reply_error(c->exec, waiting, ERR_CANCELED, NULL);
    }
}

static void port_release(void *ctx, uint64_t call, uint64_t id)
{
    struct sim_exec *exec = ctx;
    struct child *c = find_child(exec, id);
    if (c == NULL) {
        if (call != 0) {
            reply_error(exec, call, ERR_NOT_FOUND, "no such process");
        }
        return;
    }
    cancel_pending_calls(c);
    c->released = true;
    c->release_call = call;
    if (c->state == CHILD_CLEANUP) {
        sim_cleanup_trigger(c->cleanup);
        return;
    }
    if (c->state != CHILD_RUNNING) {
        finish_release(c);
        return;
    }
    uint64_t end_us =
        world_now_us(get_world(exec)) + rng_range(&exec->rng, RELEASE_US_MIN, RELEASE_US_MAX);
    if (end_us < c->end_us) {
        schedule_exit(c, end_us, -SIGKILL);
    }
}

/* Applies a change of the lease or lock expiry. A later deadline needs no new timer, because
 * on_deadline() sets one when it finds the child not yet overdue. */
static void update_deadline(struct child *c)
{
    uint64_t until_us = process_deadline_us(c->lease_until_us, c->hold_until_us);
    bool sooner = until_us < c->deadline_us;
    c->deadline_us = until_us;
    if (c->state == CHILD_CLEANUP) {
        sim_cleanup_set_deadline(c->cleanup, until_us);
    } else if (sooner && c->state == CHILD_RUNNING) {
        arm_deadline(c);
    }
}

static void port_lease(void *ctx, uint64_t token, uint64_t until_us)
{
    struct sim_exec *exec = ctx;
    struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->token == token) {
            c->lease_until_us = until_us;
            update_deadline(c);
        }
    }
}

static void port_hold(void *ctx, uint64_t id, uint64_t until_us)
{
    struct child *c = find_child(ctx, id);
    if (c != NULL && c->hold_until_us != 0) {
        c->hold_until_us = until_us;
        update_deadline(c);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

struct sim_exec *sim_exec_new(struct sim_process *p, uint64_t seed)
{
    struct sim_exec *exec = NEW(struct sim_exec);
    exec->process = p;
    exec->incarnation = p->incarnations;
    rng_seed(&exec->rng, seed);
    LIST_INIT(&exec->children);
    exec->port = (struct process_port){.ctx = exec,
                                       .start = port_start,
                                       .read = port_read,
                                       .write = port_write,
                                       .wait = port_wait,
                                       .close_input = port_close_input,
                                       .close_output = port_close_output,
                                       .signal = port_signal,
                                       .hold = port_hold,
                                       .release = port_release,
                                       .lease = port_lease,
                                       .check_user = port_check_user,
                                       .has_cleanup = port_has_cleanup,
                                       .each_failed_cleanup = port_each_failed_cleanup,
                                       .record_failed_cleanup = port_record_failed_cleanup,
                                       .forget_failed_cleanups = port_forget_failed_cleanups};
    return exec;
}

void sim_exec_set_host(struct sim_exec *exec, struct script_host *host)
{
    exec->host = host;
}

const struct process_port *sim_exec_port(const struct sim_exec *exec)
{
    return &exec->port;
}

void sim_exec_resume(struct sim_exec *exec)
{
    struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->state == CHILD_STARTING) {
            world_after(get_world(exec), 0, on_spawn, exec->process, timer_key(c));
        }
    }
}

void sim_exec_fail_runs(struct sim_process *p, const char *name)
{
    struct sim_exec *exec = sim_scripts_exec(p->scripts);
    if (exec == NULL) {
        return;
    }
    struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->state == CHILD_RUNNING && strcmp(c->command.argv[0], name) == 0) {
            schedule_exit(c, world_now_us(get_world(exec)), EXIT_FAILURE);
        }
    }
}

void sim_exec_kill_all(struct sim_exec *exec)
{
    struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->state == CHILD_RUNNING) {
            record_exit(c, -SIGKILL);
        } else if (c->cleanup != NULL) {
            sim_cleanup_orphan(c->cleanup);
            c->cleanup = NULL;
        }
        c->state = CHILD_EXITED;
    }
}

void sim_exec_free(struct sim_exec *exec)
{
    for (struct child *c = LIST_FIRST(&exec->children), *next; c != NULL; c = next) {
        next = LIST_NEXT(c, link);
        child_free(c);
    }
    free(exec);
}

void sim_exec_clock_changed(struct sim_exec *exec)
{
    struct child *c;
    LIST_FOREACH (c, &exec->children, link) {
        if (c->state == CHILD_RUNNING) {
            arm_deadline(c);
        }
    }
}
