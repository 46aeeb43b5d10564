/* Preemption timer for long-running Lua code. tick() is called periodically from a signal handler
 * on the thread that called start(), so it must be async-signal-safe. A period begins when the
 * previous tick has returned.
 *
 * The simulator counts instructions instead of using this port. */
#ifndef MK_PORT_PREEMPT_H
#define MK_PORT_PREEMPT_H

#include <stdint.h>

struct preempt_port {
    void *ctx;
    void (*start)(void *ctx, uint64_t period_us, void (*tick)(void *arg), void *arg);
    /* Stops the timer; tick() is not called afterward. Must run on the same thread as start(). */
    void (*stop)(void *ctx);
    /* Returns the calling thread's CPU time. Also called from tick(). */
    uint64_t (*cpu_us)(void *ctx);
};

#endif
