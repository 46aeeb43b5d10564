/* Runs a command with slow fsync and fdatasync calls.
 *
 *     delay_syncs MICROSECONDS COMMAND...
 *
 * A seccomp filter suspends each call until a helper process resumes it. Unlike LD_PRELOAD, this
 * also affects programs that bypass the C library, such as those written in Go. The command keeps
 * the PID of this process, and the helper exits with it. Requires Linux 5.5. Unless the caller is
 * root, the command cannot gain privileges. */
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { CALLS_MAX = 256, NS_PER_SECOND = 1000000000 };

/* Suspended calls in order of arrival. Concurrent calls are delayed in parallel. */
struct calls {
    struct {
        uint64_t id;
        int64_t due_ns;
    } at[CALLS_MAX];
    uint64_t received, resumed;
};

static int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

/* Returns the descriptor that receives the calls. */
static int install_filter(void)
{
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    const struct sock_fprog program = {sizeof filter / sizeof filter[0], filter};
    if (geteuid() != 0 && prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) {
        return -1;
    }
    return (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER,
                        SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_SPEC_ALLOW,
                        &program);
}

/* Resumes the calls that are due. Returns the time until the next one, or one second. */
static int64_t resume_calls(int listener, struct calls *calls)
{
    for (; calls->resumed < calls->received; calls->resumed++) {
        int64_t wait_ns = calls->at[calls->resumed % CALLS_MAX].due_ns - now_ns();
        if (wait_ns > 0) {
            return wait_ns;
        }
        struct seccomp_notif_resp response = {.id = calls->at[calls->resumed % CALLS_MAX].id,
                                              .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response); /* The caller may have been killed. */
    }
    return NS_PER_SECOND;
}

static void receive_call(int listener, int64_t delay_ns, struct calls *calls)
{
    struct seccomp_notif call = {0};
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) {
        return;
    }
    if (calls->received - calls->resumed == CALLS_MAX) {
        errx(1, "too many concurrent syncs");
    }
    calls->at[calls->received % CALLS_MAX].id = call.id;
    calls->at[calls->received++ % CALLS_MAX].due_ns = now_ns() + delay_ns;
}

static void serve(int listener, int command, int64_t delay_ns)
{
    struct calls calls = {0};
    struct pollfd fds[] = {{.fd = listener, .events = POLLIN}, {.fd = command, .events = POLLIN}};
    prctl(PR_SET_TIMERSLACK, 1);
    while (fds[1].revents == 0) {
        int64_t wait_ns = resume_calls(listener, &calls);
        const struct timespec timeout = {wait_ns / NS_PER_SECOND, wait_ns % NS_PER_SECOND};
        if (ppoll(fds, 2, &timeout, NULL) > 0 && (fds[0].revents & POLLIN) != 0) {
            receive_call(listener, delay_ns, &calls);
        }
    }
}

int main(int argc, char **argv)
{
    if (argc < 3) {
        errx(2, "usage: delay_syncs MICROSECONDS COMMAND...");
    }
    int command = (int)syscall(SYS_pidfd_open, getpid(), 0);
    int listener = command < 0 ? -1 : install_filter();
    if (listener < 0) {
        err(1, "cannot intercept system calls");
    }
    /* Fork twice, so that the helper is not a child of the command. */
    if (fork() == 0) {
        pid_t helper = fork();
        if (helper == 0) {
            serve(listener, command, strtoll(argv[1], NULL, 10) * 1000);
        }
        _exit(helper < 0);
    }
    int status;
    if (wait(&status) < 0 || status != 0) {
        errx(1, "cannot start the helper process");
    }
    execvp(argv[2], argv + 2);
    err(127, "cannot run %s", argv[2]);
}
