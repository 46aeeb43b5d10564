#include "os/thread.h"

#include <signal.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "os/backtrace.h"

struct thread {
    void *(*run)(void *ctx);
    void *ctx;
    char signal_stack[BACKTRACE_STACK_BYTES];
};

static void *thread_main(void *arg)
{
    struct thread *t = arg;
    stack_t before = {.ss_flags = SS_DISABLE};
    sigaltstack(&(stack_t){.ss_sp = t->signal_stack, .ss_size = sizeof t->signal_stack}, &before);
    void *result = t->run(t->ctx);
    sigaltstack(&before, NULL); /* A sanitizer frees the stack that it has installed. */
    free(t);
    return result;
}

int thread_start(void *(*run)(void *ctx), void *ctx, pthread_t *out)
{
    struct thread *t = alloc_bytes(sizeof *t); /* Zeroing would make the stack resident. */
    t->run = run;
    t->ctx = ctx;
    /* The thread inherits this mask. A fault whose signal is blocked bypasses the handler. */
    sigset_t blocked, before;
    sigfillset(&blocked);
    for (const int *number = backtrace_signals; *number != 0; number++) {
        sigdelset(&blocked, *number);
    }
    pthread_sigmask(SIG_SETMASK, &blocked, &before);
    int error = pthread_create(out, NULL, thread_main, t);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (error != 0) {
        free(t);
    }
    return error;
}
