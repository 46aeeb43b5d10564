#include "os/pause_detector.h"

/* A logged duration exceeds the actual pause by at most one period. */
enum { PERIOD_US = 100000, PAUSE_US_MIN = 300000 };

static void on_timer(void *ctx)
{
    struct pause_detector *d = ctx;
    struct clock_port clock = loop_clock();
    uint64_t now_us = clock_now_us(&clock);
    if (d->ran_us != 0 && now_us - d->ran_us >= PAUSE_US_MIN) {
        log_warn(
            d->log,
            "process was paused and did not run; check CPU limits, swapping and the hypervisor",
            log_u64("duration_ms", (now_us - d->ran_us) / 1000));
    }
    d->ran_us = now_us;
    loop_timer_set(d->timer, PERIOD_US);
}

void pause_detector_init(struct pause_detector *d, struct loop *loop, const struct log *log)
{
    *d = (struct pause_detector){.log = log, .timer = loop_timer_new(loop, on_timer, d)};
    loop_timer_set(d->timer, 0);
}

void pause_detector_close(struct pause_detector *d)
{
    loop_timer_free(d->timer);
    d->timer = NULL;
}
