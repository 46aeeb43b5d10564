/* Logs periods in which an event loop did not run, for example because the process was stopped,
 * throttled or swapped out. Without this message, a pause looks like a network failure. */
#ifndef MK_OS_PAUSE_DETECTOR_H
#define MK_OS_PAUSE_DETECTOR_H

#include "base/log.h"
#include "os/loop.h"

struct pause_detector {
    const struct log *log;
    struct loop_timer *timer;
    uint64_t ran_us; /* Time when the timer last ran. */
};

/* The loop and the log must outlive the detector. */
void pause_detector_init(struct pause_detector *d, struct loop *loop, const struct log *log);
void pause_detector_close(struct pause_detector *d);

#endif
