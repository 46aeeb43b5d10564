#include "os/script_timer.h"

#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"

#ifndef sigev_notify_thread_id
#define sigev_notify_thread_id _sigev_un._tid
#endif

struct script_timer {
    struct preempt_port port;
    timer_t timer;
    bool created; /* created lazily by the script thread */
    pthread_t thread;
    uint64_t period_us;
    void (*tick)(void *arg);
    void *arg;
    atomic_bool started; /* between start() and stop(); read by the signal handler */
};

/* Returns the real-time signal reserved for preemption. */
static int preempt_signal(void)
{
    return SIGRTMIN + 5;
}

/* Schedules one signal, or cancels it if delay_us is 0. Async-signal-safe. */
static void set_timer(struct script_timer *t, uint64_t delay_us)
{
    const struct itimerspec spec = {.it_value = {.tv_sec = (time_t)(delay_us / 1000000),
                                                 .tv_nsec = (long)(delay_us % 1000000) * 1000}};
    int failed = timer_settime(t->timer, 0, &spec, NULL);
    ASSERT(failed == 0);
}

static void on_signal(int number, siginfo_t *info, void *context)
{
    (void)number;
    (void)context;
    int saved = errno;
    if (info->si_code == SI_TIMER) {
        struct script_timer *t = info->si_value.sival_ptr;
        /* Ignore a signal that was already pending when the timer stopped. */
        if (atomic_load_explicit(&t->started, memory_order_relaxed)) {
            t->tick(t->arg);
            /* A tick visits every frame of the Lua stack, which in a runaway recursion takes longer
             * than a period. With a periodic timer, the thread would run nothing but ticks. */
            set_timer(t, t->period_us);
        }
    }
    errno = saved;
}

/* Creates the timer and unblocks its signal in the calling thread. */
static void create(struct script_timer *t)
{
    sigset_t mine;
    sigemptyset(&mine);
    sigaddset(&mine, preempt_signal());
    pthread_sigmask(SIG_UNBLOCK, &mine, NULL);
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID,
                             .sigev_signo = preempt_signal(),
                             .sigev_value.sival_ptr = t};
    event.sigev_notify_thread_id = gettid();
    int failed = timer_create(CLOCK_MONOTONIC, &event, &t->timer);
    ASSERT(failed == 0); /* Fails only if the queued signal limit is exhausted. */
    t->created = true;
    t->thread = pthread_self();
}

static void start(void *ctx, uint64_t period_us, void (*tick)(void *arg), void *arg)
{
    struct script_timer *t = ctx;
    if (!t->created) {
        create(t);
    }
    ASSERT(pthread_equal(t->thread, pthread_self()));
    t->period_us = period_us;
    t->tick = tick;
    t->arg = arg;
    atomic_store_explicit(&t->started, true, memory_order_relaxed);
    set_timer(t, period_us);
}

static void stop(void *ctx)
{
    struct script_timer *t = ctx;
    atomic_store_explicit(&t->started, false, memory_order_relaxed);
    set_timer(t, 0);
}

static uint64_t cpu_us(void *ctx)
{
    (void)ctx;
    struct timespec t;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
    return (uint64_t)t.tv_sec * 1000000 + (uint64_t)t.tv_nsec / 1000;
}

enum err script_timer_new(struct script_timer **out, struct errmsg *errmsg)
{
    struct sigaction action = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigemptyset(&action.sa_mask);
    if (sigaction(preempt_signal(), &action, NULL) != 0) {
        return err_format(errmsg, ERR_IO, "cannot install the preemption signal handler: %s",
                          strerror(errno));
    }
    struct script_timer *t = NEW(struct script_timer);
    t->port = (struct preempt_port){.ctx = t, .start = start, .stop = stop, .cpu_us = cpu_us};
    *out = t;
    return ERR_OK;
}

void script_timer_free(struct script_timer *t)
{
    if (t != NULL) {
        if (t->created) {
            timer_delete(t->timer);
        }
        free(t);
    }
}

const struct preempt_port *script_timer_port(const struct script_timer *t)
{
    return &t->port;
}
