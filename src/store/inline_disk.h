/* Single-threaded executor for offline tools. Jobs are queued until inline_disk_run() is called. */
#ifndef MK_STORE_INLINE_DISK_H
#define MK_STORE_INLINE_DISK_H

#include <stdbool.h>

#include "port/executor.h"

struct inline_disk {
    struct executor_port port;
    struct executor_job *first, *last;
};

/* The struct must not be moved after initialization. */
void inline_disk_init(struct inline_disk *d);
/* Runs jobs until the queue is empty. Returns false if there were none. */
bool inline_disk_run(struct inline_disk *d);

#endif
