#include "os/process/waker.h"

#include <fcntl.h>
#include <signal.h>
#include <sys/signalfd.h>
#include <unistd.h>

enum { TIMER_REPEAT_NS = 10000000 };

bool waker_init(struct waker *w)
{
    sigset_t events;
    sigemptyset(&events);
    sigaddset(&events, SIGCHLD);
    sigaddset(&events, SIGCONT);
    /* The process may have been started with a standard descriptor closed. The waker must not take
     * that number, because a supervisor or proxy replaces or closes descriptors 0 to 2. */
    int fd = signalfd(-1, &events, SFD_CLOEXEC | SFD_NONBLOCK);
    if (fd < 0) {
        w->fd = -1;
        return false;
    }
    w->fd = fcntl(fd, F_DUPFD_CLOEXEC, STDERR_FILENO + 1);
    close(fd);
    struct sigevent event = {.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGCONT};
    return w->fd >= 0 && timer_create(CLOCK_BOOTTIME, &event, &w->timer) == 0;
}

void waker_arm(struct waker *w, uint64_t until_us)
{
    /* The additional nanosecond matters for a deadline of 0, which would otherwise disarm the
     * timer. */
    struct itimerspec when = {.it_value = {.tv_sec = (time_t)(until_us / 1000000),
                                           .tv_nsec = (long)(until_us % 1000000) * 1000 + 1},
                              .it_interval = {.tv_nsec = TIMER_REPEAT_NS}};
    if (until_us == UINT64_MAX) {
        when = (struct itimerspec){0};
    }
    timer_settime(w->timer, TIMER_ABSTIME, &when, NULL);
}

void waker_clear(struct waker *w)
{
    struct signalfd_siginfo info;
    while (read(w->fd, &info, sizeof info) > 0) {
    }
}
