#include "guardian/memory_holder.h"

#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#ifdef MEMORY_HOLDER_DISABLED
void memory_holder_start(pid_t guardian, pid_t *holder)
{
    (void)guardian;
    *holder = 0;
}
#else
/* Freeing the memory must not delay an election among other nodes on this host. */
enum { NICE = 10 };

/* Uses only syscall(), because the holder shares the main thread's thread-local storage. */
static int sleep_until_killed(void *guardian)
{
    syscall(SYS_close_range, 0, ~0u, 0);
    syscall(SYS_prctl, PR_SET_PDEATHSIG, SIGKILL);
    syscall(SYS_prctl, PR_SET_NAME, "mk-memory");
    syscall(SYS_setpriority, PRIO_PROCESS, 0, NICE);
    /* The condition detects a guardian that exited before PDEATHSIG was set. */
    while (syscall(SYS_getppid) == (long)(intptr_t)guardian) {
        syscall(SYS_ppoll, NULL, 0, NULL, NULL, 0);
    }
    return 0;
}

void memory_holder_start(pid_t guardian, pid_t *holder)
{
    *holder = 0;
    static _Alignas(16) uint8_t stack[4096];
    sigset_t all, saved;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, &saved); /* The holder must ignore process group signals. */
    /* CLONE_PARENT makes the holder a child of the guardian. With CLONE_PARENT_SETTID, the kernel
     * stores its PID, so the guardian learns it even if the node dies during this call. */
    if (clone(sleep_until_killed, stack + sizeof stack,
              CLONE_VM | CLONE_PARENT | CLONE_PARENT_SETTID, (void *)(intptr_t)guardian,
              holder) < 0) {
        *holder = 0;
    }
    sigprocmask(SIG_SETMASK, &saved, NULL);
}
#endif
