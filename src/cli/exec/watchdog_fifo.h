/* Emulates the kernel watchdog protocol on a FIFO. Any byte resets the timer, and closing after "V"
 * disarms it. FIFOs have no watchdog ioctls, so "Ctimeout=30\n" sets the timeout in seconds. */
#ifndef MK_CLI_EXEC_WATCHDOG_FIFO_H
#define MK_CLI_EXEC_WATCHDOG_FIFO_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "cli/cli.h"

/* The expiry time of a watchdog that is not armed. */
#define WATCHDOG_FIFO_DISARMED UINT64_MAX

/* The caller sets path and the initial timeout_us, and sets both descriptors to -1. It sets
 * polled_us when the service is about to start. */
struct watchdog_fifo {
    const char *path; /* NULL: none */
    bool created;     /* created by this process; removed on exit */
    int fd;           /* -1: none */
    int writer;       /* write end kept open to prevent EOF, or -1 */
    uint64_t timeout_us;
    uint64_t polled_us; /* time of the previous poll */
    bool expect_close;  /* last byte was V, so closing disarms the watchdog */
    char command[32];   /* incomplete command line, such as "Ctime" */
    size_t command_size;
};

/* Opens the FIFO, which it creates if necessary. Does nothing if w->path is NULL. Reports any error,
 * and returns the exit code. The caller closes the watchdog in either case. */
int watchdog_fifo_open(const struct cli *cli, struct watchdog_fifo *w);
void watchdog_fifo_close(const struct watchdog_fifo *w);

/* Reads pending pings, and updates the time at which the watchdog expires. They are assumed to have
 * arrived at the time of the previous poll, because this process may have been suspended since. */
void watchdog_fifo_poll(struct watchdog_fifo *w, uint64_t *expires_us);

#endif
