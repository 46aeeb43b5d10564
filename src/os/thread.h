/* Creation of the node's threads. */
#ifndef MK_OS_THREAD_H
#define MK_OS_THREAD_H

#include <pthread.h>

/* Starts a joinable thread that runs run(ctx). The thread leaves all signals to the main thread,
 * except for the crash signals (backtrace.h). Returns 0 or an errno value. */
int thread_start(void *(*run)(void *ctx), void *ctx, pthread_t *out);

#endif
