/* Wakes a process at a deadline even if it has been stopped. The timer sends SIGCONT repeatedly, so
 * SIGSTOP cannot defeat the deadline. The process must block SIGCHLD and SIGCONT. */
#ifndef MK_OS_PROCESS_WAKER_H
#define MK_OS_PROCESS_WAKER_H

#include <stdbool.h>
#include <stdint.h>
#include <time.h>

struct waker {
    int fd; /* greater than 2; readable after the deadline, SIGCONT or SIGCHLD */
    timer_t timer;
};

/* Returns false on failure. A waker lasts until the process exits. */
bool waker_init(struct waker *w);
/* Sets the deadline in microseconds of CLOCK_BOOTTIME. UINT64_MAX means none. */
void waker_arm(struct waker *w, uint64_t until_us);
/* Consumes the pending signals. */
void waker_clear(struct waker *w);

#endif
