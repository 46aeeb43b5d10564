/* A pollable timerfd with an absolute CLOCK_BOOTTIME deadline, which includes time spent
 * suspended. */
#ifndef MK_OS_ALARM_H
#define MK_OS_ALARM_H

#include <stdint.h>

struct alarm {
    int fd;
    uint64_t armed_us; /* UINT64_MAX: off */
};

void alarm_init(struct alarm *a);
void alarm_close(struct alarm *a);
/* Arms the timer to fire no later than at_us. An earlier deadline is kept to save a system call, so
 * the caller must check the time and rearm. */
void alarm_arm(struct alarm *a, uint64_t at_us);
/* Acknowledges an expiration. */
void alarm_clear(struct alarm *a);

#endif
