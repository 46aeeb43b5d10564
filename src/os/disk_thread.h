/* Implements executor_port on one thread. Jobs run sequentially, and their completions are queued
 * for the loop.
 *
 * wake() runs on the disk thread when completions become available. It must make the loop call
 * disk_thread_drain(). */
#ifndef MK_OS_DISK_THREAD_H
#define MK_OS_DISK_THREAD_H

#include <stdbool.h>

#include "base/err.h"
#include "port/executor.h"

struct disk_thread;

/* Errors: ERR_IO (no thread could be started). */
enum err disk_thread_start(void (*wake)(void *ctx), void *wake_ctx, struct disk_thread **out);

const struct executor_port *disk_thread_port(struct disk_thread *disk);

/* Runs done() for completed jobs on the submitting thread. Returns true if there were any. */
bool disk_thread_drain(struct disk_thread *disk);

/* Completes all jobs, including those submitted by done(), and joins the thread. Call on the
 * submitting thread. Accepts NULL. */
void disk_thread_stop(struct disk_thread *disk);

#endif
