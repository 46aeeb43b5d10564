#include "cli/exec/watchdog_fifo.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "cli/client/retry.h"
#include "cli/exec/supervise.h"

enum { WATCHDOG_SECONDS_MAX = 65535 };

int watchdog_fifo_open(const struct cli *cli, struct watchdog_fifo *w)
{
    char errmsg[400];
    struct stat file;
    if (w->path == NULL) {
        return EXIT_OK;
    }
    w->created = mkfifo(w->path, 0600) == 0;
    if (!w->created && errno != EEXIST) {
        snprintf(errmsg, sizeof errmsg, "cannot create FIFO %s: %s", w->path, strerror(errno));
        return cli_fail(cli, ERR_IO, errmsg, NULL);
    }
    /* Check the file type first: opening a real watchdog device would arm it and reboot the
     * host. */
    bool is_pipe = stat(w->path, &file) == 0 && S_ISFIFO(file.st_mode);
    if (is_pipe) {
        w->fd = open(w->path, O_RDONLY | O_NONBLOCK | O_CLOEXEC);
    }
    if (w->fd >= 0) {
        w->writer = open(w->path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
    }
    if (w->writer < 0) {
        snprintf(errmsg, sizeof errmsg, "cannot use %s as a watchdog: %s", w->path,
                 is_pipe ? strerror(errno) : "file exists and is not a FIFO");
        return cli_fail(cli, ERR_IO, errmsg, "Use --watchdog with a path that does not exist yet");
    }
    return EXIT_OK;
}

void watchdog_fifo_close(const struct watchdog_fifo *w)
{
    if (w->fd >= 0) {
        close(w->fd);
        close(w->writer);
    }
    if (w->created) {
        unlink(w->path);
    }
}

static void handle_command(struct watchdog_fifo *w)
{
    static const char prefix[] = "Ctimeout=";
    uint64_t seconds;
    w->command[w->command_size] = 0;
    w->command_size = 0;
    if (strncmp(w->command, prefix, strlen(prefix)) == 0 &&
        cli_parse_number(w->command + strlen(prefix), WATCHDOG_SECONDS_MAX, &seconds) &&
        seconds > 0) {
        w->timeout_us = seconds * 1000000;
    } else if (supervise_can_log()) {
        fprintf(stderr, "moonkeeper: unknown watchdog command \"%s\"\n", w->command);
    }
}

/* Processes one input byte. Takes and returns whether the watchdog is armed. */
static bool handle_byte(struct watchdog_fifo *w, char byte, bool armed)
{
    if (w->command_size > 0 || byte == 'C') {
        if (byte == '\n' || w->command_size == sizeof w->command - 1) {
            handle_command(w);
        } else {
            w->command[w->command_size++] = byte;
        }
        return true;
    }
    /* A newline neither arms the watchdog nor cancels a "V", so that `echo V` works. */
    if (byte == '\n') {
        return armed;
    }
    w->expect_close = byte == 'V';
    return true;
}

/* Returns true if no other process has the FIFO open for writing. A FIFO reports POLLHUP only when
 * it has no writer at all, so w->writer is closed for the test and then reopened. */
static bool probe_is_closed(struct watchdog_fifo *w)
{
    char path[64];
    struct pollfd p = {.fd = w->fd, .events = POLLIN};
    close(w->writer);
    bool closed = poll(&p, 1, 0) > 0 && p.revents == POLLHUP;
    /* The FIFO is reopened through its descriptor, because its path may have been replaced. */
    snprintf(path, sizeof path, "/proc/self/fd/%d", w->fd);
    w->writer = open(path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
    return closed;
}

void watchdog_fifo_poll(struct watchdog_fifo *w, uint64_t *expires_us)
{
    uint64_t now_us = retry_now_us();
    bool armed = *expires_us != WATCHDOG_FIFO_DISARMED, was_fed = false;
    while (w->fd >= 0) { /* There is nothing to read without --watchdog. */
        char text[256];
        const ssize_t got = read(w->fd, text, sizeof text);
        if (got <= 0) {
            break;
        }
        for (ssize_t i = 0; i < got; i++) {
            armed = handle_byte(w, text[i], armed);
        }
        was_fed = true;
    }
    if (was_fed) {
        *expires_us = armed ? w->polled_us + w->timeout_us : WATCHDOG_FIFO_DISARMED;
    }
    if (w->expect_close && probe_is_closed(w)) {
        w->expect_close = false;
        *expires_us = WATCHDOG_FIFO_DISARMED;
    }
    w->polled_us = now_us;
}
