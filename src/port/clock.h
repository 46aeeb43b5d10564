/* Clock interface: a monotonic clock for timeouts and leases, and a wall clock for timestamps. */
#ifndef MK_PORT_CLOCK_H
#define MK_PORT_CLOCK_H

#include <stddef.h>
#include <stdint.h>

struct clock_port {
    void *ctx;
    /* Returns monotonic time in microseconds, including time during which the system was suspended
     * (CLOCK_BOOTTIME). Thread-safe. */
    uint64_t (*now_us)(void *ctx);
    /* Returns Unix time in milliseconds, which may jump. Thread-safe. */
    int64_t (*wall_ms)(void *ctx);
    /* Returns the calling thread's CPU time in microseconds. Optional. */
    uint64_t (*cpu_us)(void *ctx);
};

static inline uint64_t clock_now_us(const struct clock_port *c)
{
    return c->now_us(c->ctx);
}
static inline int64_t clock_wall_ms(const struct clock_port *c)
{
    return c->wall_ms(c->ctx);
}
/* Returns 0 if the port has no CPU clock. */
static inline uint64_t clock_cpu_us(const struct clock_port *c)
{
    return c->cpu_us != NULL ? c->cpu_us(c->ctx) : 0;
}

#endif
