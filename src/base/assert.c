#include "base/assert.h"

#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* Schedules a fatal SIGALRM in case the write to stderr blocks. */
static void arm_abort_timer(void)
{
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGALRM);
    signal(SIGALRM, SIG_DFL);
    pthread_sigmask(SIG_UNBLOCK, &set, NULL);
    alarm(1);
}

void crash_with(const char *format, ...)
{
    char text[1024];
    va_list args;
    va_start(args, format);
    int size = vsnprintf(text, sizeof text, format, args);
    va_end(args);
    arm_abort_timer();
    ssize_t written =
        write(STDERR_FILENO, text, size < (int)sizeof text ? (size_t)size : sizeof text);
    (void)written;
    abort();
}

void assert_failed(const char *condition, const char *file, int line)
{
    crash_with("moonkeeper: internal error: %s:%d: assertion failed: %s\n", file, line, condition);
}
