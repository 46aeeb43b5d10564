#include "os/thread.h"

#include <signal.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "os/backtrace.h"

struct thread {
    void *(*run)(void *ctx);
    void *ctx;
    /* Lets the crash handler run after the thread has overflowed its own stack. */
    char signal_stack[BACKTRACE_STACK_BYTES];
};

static void *thread_main(void *arg)
{
    struct thread *t = arg;
    stack_t before = {.ss_flags = SS_DISABLE};
    sigaltstack(&(stack_t){.ss_sp = t->signal_stack, .ss_size = sizeof t->signal_stack}, &before);
    void *result = t->run(t->ctx);
    /* A sanitizer installs its own signal stack, and frees the current one when the thread ends. */
    sigaltstack(&before, NULL);
    free(t);
    return result;
}

int thread_start(void *(*run)(void *ctx), void *ctx, pthread_t *out)
{
    struct thread *t = alloc_bytes(sizeof *t); /* Zeroing would make the stack resident. */
    t->run = run;
    t->ctx = ctx;
    /* The thread inherits this mask. The crash signals stay unblocked, because a fault whose signal
     * is blocked kills the process without calling the handler. */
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
