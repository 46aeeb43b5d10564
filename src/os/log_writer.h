/* Non-blocking log output, so that a stalled pipe or paused terminal cannot block the node.
 *
 * Lines are written immediately when possible, so they survive a crash. Otherwise they are queued,
 * in order, for a lazily started thread. Above QUEUE_BYTES_MAX, lines are dropped until the queue
 * drains, and a warning reports the count.
 *
 * Setting O_NONBLOCK on stderr would affect other processes, so pipes and terminals are reopened.
 * If that fails, all lines go through the thread. Regular files are written directly. */
#ifndef MK_OS_LOG_WRITER_H
#define MK_OS_LOG_WRITER_H

#include <stddef.h>

#include "base/log.h"

struct log_writer;

/* Directs log output to fd. log is borrowed and must already be fully configured. The writer is
 * never freed, because its thread may block forever. A forked child must call this function again
 * before logging. */
void log_writer_start(struct log *log, int fd);
/* Waits up to half a second for the queue to drain. Call before exiting. */
void log_writer_finish(const struct log *log);

#endif
