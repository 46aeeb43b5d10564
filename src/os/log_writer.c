#include "os/log_writer.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/bytes.h"
#include "os/thread.h"

enum { QUEUE_BYTES_MAX = 1 << 20, FINISH_MS = 500 };

struct log_writer {
    const struct log *log; /* supplies the line format */
    int fd;
    bool is_socket;
    bool may_block; /* fd is blocking, so only the thread writes */

    pthread_mutex_t lock;   /* never held during a blocking write */
    pthread_cond_t filled;  /* the queue has received text */
    pthread_cond_t emptied; /* the thread has written all of it */
    bool has_thread;
    struct buffer queue;
    size_t waiting_bytes;        /* queued or being written */
    uint64_t gap;                /* lines lost since the last warning about them */
    _Atomic uint64_t lost_count; /* lines lost in total; read without the lock */
    struct log_writer *older;    /* previous writer, e.g. from before fork() */
};

/* Keeps all writers reachable for leak checkers. */
static struct log_writer *newest;

/* Like write(2), but blocks only if may_block is set. */
static ssize_t write_some(const struct log_writer *w, struct bytes text)
{
    ssize_t written;
    do {
        written = w->is_socket ? send(w->fd, text.data, text.size, MSG_DONTWAIT | MSG_NOSIGNAL)
                               : write(w->fd, text.data, text.size);
    } while (written < 0 && errno == EINTR);
    return written;
}

static void count_lost(struct log_writer *w)
{
    w->gap++;
    atomic_fetch_add(&w->lost_count, 1);
}

/* ---- the thread ----------------------------------------------------------------------------- */

/* Writes one line, which is atomic up to PIPE_BUF bytes. Returns false on a permanent error. */
static bool write_line(const struct log_writer *w, struct bytes line)
{
    while (line.size > 0) {
        ssize_t written = write_some(w, line);
        if (written >= 0) {
            line = bytes_of(line.data + written, line.size - (size_t)written);
        } else if (errno == EAGAIN) {
            poll(&(struct pollfd){.fd = w->fd, .events = POLLOUT}, 1, -1);
        } else {
            return false;
        }
    }
    return true;
}

/* Returns the number of lines that could not be written. */
static size_t write_lines(const struct log_writer *w, struct bytes text)
{
    size_t failed = 0;
    while (text.size > 0) {
        const uint8_t *end = memchr(text.data, '\n', text.size);
        size_t size = end != NULL ? (size_t)(end - text.data) + 1 : text.size;
        if (!write_line(w, bytes_of(text.data, size))) {
            failed++;
        }
        text = bytes_of(text.data + size, text.size - size);
    }
    return failed;
}

static void report_dropped(struct log_writer *w);

static void *thread_main(void *arg)
{
    struct log_writer *w = arg;
    pthread_mutex_lock(&w->lock);
    for (;;) {
        while (w->queue.size == 0) {
            pthread_cond_wait(&w->filled, &w->lock);
        }
        struct buffer taken = w->queue;
        w->queue = (struct buffer){0};
        pthread_mutex_unlock(&w->lock);
        size_t failed = write_lines(w, buffer_bytes(&taken));
        pthread_mutex_lock(&w->lock);
        w->waiting_bytes -= taken.size;
        buffer_close(&taken);
        for (size_t i = 0; i < failed; i++) {
            count_lost(w);
        }
        if (w->waiting_bytes == 0) {
            report_dropped(w);
            pthread_cond_broadcast(&w->emptied);
        }
    }
    return NULL;
}

/* Starts the thread with signals blocked. On failure, the next log line retries. */
static void start_thread(struct log_writer *w)
{
    pthread_t thread;
    w->has_thread = thread_start(thread_main, w, &thread) == 0;
    if (w->has_thread) {
        pthread_detach(thread);
    }
}

/* ---- lines ---------------------------------------------------------------------------------- */

/* Writes or queues a line. The caller holds the lock and has checked the queue limit. */
static void write_or_queue(void *sink, const char *line, size_t size_bytes)
{
    struct log_writer *w = sink;
    struct bytes text = bytes_of(line, size_bytes);
    if (w->waiting_bytes == 0 && !w->may_block) {
        ssize_t written = write_some(w, text);
        if (written < 0 && errno != EAGAIN) {
            count_lost(w);
            return;
        }
        size_t done = written > 0 ? (size_t)written : 0;
        text = bytes_of(text.data + done, text.size - done);
    }
    if (text.size > 0) {
        buffer_add_bytes(&w->queue, text);
        w->waiting_bytes += text.size;
        pthread_cond_signal(&w->filled);
    }
}

/* Logs the number of dropped lines. Requires the lock and an empty queue. */
static void report_dropped(struct log_writer *w)
{
    uint64_t gap = w->gap;
    if (gap == 0) {
        return;
    }
    /* w->log would take the lock again, so the warning goes directly to write_or_queue(). */
    const struct log log = {.level = LOG_LEVEL_WARN,
                            .format = w->log->format,
                            .has_priorities = w->log->has_priorities,
                            .wall_ms = w->log->wall_ms,
                            .clock = w->log->clock,
                            .write = write_or_queue,
                            .sink = w->log->sink,
                            .node = w->log->node};
    w->gap = 0;
    log_warn(&log, "log lines dropped: reader too slow", log_u64("dropped", gap));
    if (w->gap > 0) { /* The warning itself was dropped. */
        w->gap = gap;
        atomic_fetch_sub(&w->lost_count, 1);
    }
}

static void write_whole_line(void *sink, const char *line, size_t size_bytes)
{
    struct log_writer *w = sink;
    pthread_mutex_lock(&w->lock);
    if (w->waiting_bytes == 0) {
        report_dropped(w);
    }
    /* After one loss, lines are dropped until the queue drains, so that the log has a single gap
     * and the warning marks its place. */
    const bool must_drop = w->gap > 0 || w->waiting_bytes + size_bytes > QUEUE_BYTES_MAX;
    if (w->waiting_bytes > 0 && must_drop) {
        count_lost(w);
    } else {
        write_or_queue(w, line, size_bytes);
    }
    if (w->waiting_bytes > 0 && !w->has_thread) {
        start_thread(w);
    }
    pthread_mutex_unlock(&w->lock);
}

static uint64_t lost_count(void *sink)
{
    return atomic_load(&((struct log_writer *)sink)->lost_count);
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

/* Finds a way to write to fd without blocking. A socket has MSG_DONTWAIT. A pipe or terminal is
 * reopened, so that O_NONBLOCK does not affect the other processes that share it. */
static void open_output(struct log_writer *w, int fd)
{
    struct stat file;
    w->fd = fd;
    if (fstat(fd, &file) != 0 || S_ISREG(file.st_mode)) {
        return;
    }
    w->is_socket = S_ISSOCK(file.st_mode);
    if (!w->is_socket) {
        char path[32];
        snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
        int own = open(path, O_WRONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC);
        w->may_block = own < 0;
        w->fd = own < 0 ? fd : own;
    }
}

void log_writer_start(struct log *log, int fd)
{
    struct log_writer *w = NEW(struct log_writer);
    w->log = log;
    open_output(w, fd);
    pthread_condattr_t attr;
    pthread_condattr_init(&attr);
    pthread_condattr_setclock(&attr, CLOCK_MONOTONIC);
    pthread_mutex_init(&w->lock, NULL);
    pthread_cond_init(&w->filled, NULL);
    pthread_cond_init(&w->emptied, &attr);
    pthread_condattr_destroy(&attr);
    log->write = write_whole_line;
    log->lost = lost_count;
    log->sink = w;
    w->older = newest;
    newest = w;
}

void log_writer_finish(const struct log *log)
{
    struct log_writer *w = log->sink;
    struct timespec until;
    clock_gettime(CLOCK_MONOTONIC, &until);
    until.tv_nsec += FINISH_MS * 1000000L;
    until.tv_sec += until.tv_nsec / 1000000000;
    until.tv_nsec %= 1000000000;
    pthread_mutex_lock(&w->lock);
    int result = 0;
    while (w->waiting_bytes > 0 && result == 0) {
        result = pthread_cond_timedwait(&w->emptied, &w->lock, &until);
    }
    pthread_mutex_unlock(&w->lock);
}
