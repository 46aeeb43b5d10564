#include "daemon/converter.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <sys/queue.h>
#include <sys/resource.h>
#include <unistd.h>

#include "base/alloc.h"
#include "os/disk_thread.h"

enum {
    INLINE_BYTES_MAX = 8 << 10, /* input of this size is converted within a few milliseconds */
    USER_BYTES_MAX = 1 << 20,   /* queued input of one user; see converter_has_capacity() */
    CHARGE_FACTOR = 3,          /* The copy of the input, and an estimate of the output. */
    NICE_INCREMENT = 5,
};

struct job {
    struct executor_job base; /* must be first */
    LIST_ENTRY(job) link;
    struct converter *converter;
    struct conversion conversion;
    /* Owns conversion.input while the job is queued. It is empty in a job that finishes at once,
     * which is not charged to the account. */
    struct slice input;
    struct buffer output;
    enum err err;
    struct errmsg errmsg;
};

struct converter {
    struct loop *loop;
    struct node *node;
    struct disk_thread *thread; /* not the thread that writes the log; NULL until first needed */
    LIST_HEAD(, job) jobs;
    atomic_bool closing; /* makes the thread skip the remaining jobs */
};

static void run(struct executor_job *base)
{
    struct job *j = (struct job *)base;
    if (!atomic_load(&j->converter->closing)) {
        j->err = j->conversion.convert(j->conversion.input, &j->output, &j->errmsg);
    }
}

/* Lowers the worker thread's priority, so that it does not delay heartbeats when CPUs are scarce. */
static void run_in_background(struct executor_job *base)
{
    int loop_priority = getpriority(PRIO_PROCESS, (id_t)getpid());
    setpriority(PRIO_PROCESS, (id_t)gettid(), loop_priority + NICE_INCREMENT);
    run(base);
}

/* Delivers the outcome of a job on the loop, and frees the job. */
static void finish(struct executor_job *base)
{
    struct job *j = (struct job *)base;
    struct node_reply reply = {.result = buffer_bytes(&j->output)};
    if (atomic_load(&j->converter->closing)) {
        reply = (struct node_reply){.err = ERR_SHUTDOWN};
    } else if (j->err != ERR_OK) {
        reply = (struct node_reply){.err = j->err, .message = j->errmsg.text};
    }
    LIST_REMOVE(j, link);
    budget_subtract(j->conversion.account, CHARGE_FACTOR * j->input.size);
    j->conversion.done(j->conversion.ctx, &reply);
    slice_close(&j->input);
    buffer_close(&j->output);
    free(j);
}

static void wake(void *ctx)
{
    loop_wake(ctx);
}

/* Finishes the completed jobs. The thread may not exist while there are no jobs. */
static void drain(void *ctx)
{
    struct converter *c = ctx;
    if (!LIST_EMPTY(&c->jobs) && disk_thread_drain(c->thread)) {
        node_drained(c->node);
    }
}

void converter_run(struct converter *c, const struct conversion *conversion)
{
    struct job *j = NEW(struct job);
    j->base = (struct executor_job){.run = run_in_background, .done = finish};
    j->converter = c;
    j->conversion = *conversion;
    LIST_INSERT_HEAD(&c->jobs, j, link);
    if (conversion->input.size <= INLINE_BYTES_MAX) {
        run(&j->base);
        finish(&j->base);
        return;
    }
    if (c->thread == NULL && disk_thread_start(wake, c->loop, &c->thread) != ERR_OK) {
        j->err = err_format(&j->errmsg, ERR_BUSY, "cannot convert JSON: no thread is available");
        finish(&j->base);
        return;
    }
    budget_add(conversion->account, CHARGE_FACTOR * conversion->input.size);
    j->input = slice_copy(conversion->input);
    j->conversion.input = slice_bytes(j->input);
    executor_submit(disk_thread_port(c->thread), &j->base);
}

bool converter_has_capacity(const struct converter *c, const struct budget_account *account)
{
    size_t bytes = 0;
    const struct job *j;
    LIST_FOREACH (j, &c->jobs, link) {
        if (j->conversion.account == account) {
            bytes += j->input.size;
        }
    }
    return bytes < USER_BYTES_MAX;
}

struct converter *converter_new(struct loop *loop, struct node *node)
{
    struct converter *c = NEW(struct converter);
    c->loop = loop;
    c->node = node;
    loop_on_wake(loop, drain, c);
    return c;
}

void converter_free(struct converter *c)
{
    atomic_store(&c->closing, true);
    disk_thread_stop(c->thread);
    loop_on_wake_remove(c->loop, drain, c);
    free(c);
}
