/* Interface to the disk thread, which runs jobs sequentially in submission order.
 *
 * run() is called on the disk thread and may block. done() is called later from the submitter's
 * event loop, never from executor_submit(). The simulator runs both on one thread and may inject a
 * crash between them or during run(). The submitter owns the job and must keep it alive until
 * done() is called. */
#ifndef MK_PORT_EXECUTOR_H
#define MK_PORT_EXECUTOR_H

struct executor_job {
    void (*run)(struct executor_job *job);
    void (*done)(struct executor_job *job);
    struct executor_job *next; /* Private to the executor. */
};

struct executor_port {
    void *ctx;
    void (*submit)(void *ctx, struct executor_job *job);
};

static inline void executor_submit(const struct executor_port *e, struct executor_job *job)
{
    e->submit(e->ctx, job);
}

#endif
