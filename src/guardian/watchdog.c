#include "guardian/watchdog.h"

#include <stdlib.h>
#include <unistd.h>

#include "guardian/notify.h"

enum { INTERVALS_PER_TIMEOUT = 4 };

void watchdog_init(struct watchdog *w)
{
    const char *timeout = getenv("WATCHDOG_USEC"), *pid = getenv("WATCHDOG_PID");
    *w = (struct watchdog){.due_us = UINT64_MAX};
    if (timeout != NULL && (pid == NULL || strtol(pid, NULL, 10) == getpid())) {
        w->interval_us = strtoull(timeout, NULL, 10) / INTERVALS_PER_TIMEOUT;
        w->due_us = w->interval_us > 0 ? 0 : UINT64_MAX;
    }
    unsetenv("WATCHDOG_USEC");
    unsetenv("WATCHDOG_PID");
}

bool watchdog_step(struct watchdog *w, uint64_t now_us, uint64_t rounds)
{
    if (now_us < w->due_us) {
        return false;
    }
    w->due_us = now_us + w->interval_us;
    (void)notify_systemd_try("WATCHDOG=1"); /* If this fails, the next interval repeats it. */
    /* Intervals are counted instead of time, so that a pause of the whole host counts only once. */
    const bool is_stalled = rounds != 0 && rounds == w->rounds;
    w->stall_count = is_stalled ? w->stall_count + 1 : 0;
    w->rounds = rounds;
    return w->stall_count == INTERVALS_PER_TIMEOUT;
}
