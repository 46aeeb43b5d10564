/* Tests the supervisor with real processes. A program is finished when all its descendants have
 * exited. It is killed at its deadline or when the supervisor's owner exits. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "os/process/supervisor.h"

enum { MS = 1000, SECOND_US = 1000000, TIMEOUT_US = 20 * SECOND_US };

static uint64_t now_us(void)
{
    struct timespec t;
    clock_gettime(CLOCK_BOOTTIME, &t);
    return (uint64_t)t.tv_sec * SECOND_US + (uint64_t)t.tv_nsec / 1000;
}

static struct supervisors all = LIST_HEAD_INITIALIZER(all);

static struct supervisor *start_with(const char *script, uint64_t deadline_us, uint64_t stop_us)
{
    const char *const argv[] = {"sh", "-c", script, NULL};
    const char *const environment[] = {"MOONKEEPER_FENCE=17", NULL};
    const struct supervisor_spec spec = {.argv = argv,
                                         .environment = environment,
                                         .deadline_us = deadline_us,
                                         .stop_signal = SIGTERM,
                                         .stop_us = stop_us,
                                         .lock_fd = -1};
    struct supervisor *s = NULL;
    struct errmsg errmsg = {""};
    if (supervisor_start(&all, &spec, &s, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    return s;
}

static struct supervisor *start(const char *script, uint64_t deadline_us)
{
    return start_with(script, deadline_us, TIMEOUT_US);
}

/* Waits for the next event of either kind. */
static struct supervisor_event await(struct supervisor *s, enum supervisor_event_kind kind,
                                     enum supervisor_event_kind or_kind)
{
    struct supervisor_event event;
    uint64_t until_us = now_us() + TIMEOUT_US;
    for (;;) {
        struct pollfd p = {.fd = supervisor_fd(s), .events = POLLIN};
        assert_true(now_us() < until_us);
        poll(&p, 1, 1000);
        while (supervisor_read(s, &event)) {
            if (event.kind == kind || event.kind == or_kind) {
                return event;
            }
        }
    }
}

static pid_t wait_started(struct supervisor *s)
{
    return await(s, SUPERVISOR_STARTED, SUPERVISOR_STARTED).pid;
}

static struct supervisor_event wait_exited(struct supervisor *s)
{
    return await(s, SUPERVISOR_EXITED, SUPERVISOR_FAILED);
}

/* Pipe whose write end is inherited by the program and its descendants, so EOF means that all of
 * them have exited. The processes write their PIDs to it. */
struct tracker {
    int fds[2];
};

static struct tracker tracker_new(void)
{
    struct tracker tracker;
    assert_int_equal(pipe(tracker.fds), 0);
    return tracker;
}

static void tracker_wait_started(struct tracker *tracker)
{
    char text[64];
    close(tracker->fds[1]);
    assert_true(read(tracker->fds[0], text, sizeof text) > 0);
}

/* Waits for all processes to exit and returns the time waited, in microseconds. */
static uint64_t tracker_wait_exited(struct tracker *tracker)
{
    uint64_t from_us = now_us();
    char text[64];
    struct pollfd p = {.fd = tracker->fds[0], .events = POLLIN};
    do {
        if (poll(&p, 1, TIMEOUT_US / MS) == 0) {
            fail_msg("a descendant is still running");
        }
    } while (read(tracker->fds[0], text, sizeof text) > 0);
    close(tracker->fds[0]);
    return now_us() - from_us;
}

/* Returns a script that starts one ordinary child and one child in a new session. All three
 * processes hold the pipe. */
static const char *process_tree_script(const struct tracker *tracker)
{
    static char script[300];
    snprintf(script, sizeof script,
             "setsid sh -c 'echo 1 >&%d; sleep 100' & sleep 100 & sleep 100; true",
             tracker->fds[1]);
    return script;
}

static void exit_code_is_reported(void **state)
{
    (void)state;
    struct supervisor *s = start("exit 5", UINT64_MAX);
    struct supervisor_event end = wait_exited(s);
    assert_int_equal(end.kind, SUPERVISOR_EXITED);
    assert_false(end.expired);
    assert_int_equal(WEXITSTATUS(end.status), 5);
    supervisor_free(s);
}

static void environment_is_inherited_and_extended(void **state)
{
    (void)state;
    setenv("MOONKEEPER_FENCE", "1", 1);
    setenv("MOONKEEPER_ENDPOINTS", "x", 1);
    setenv("OTHER", "y", 1);
    struct supervisor *s =
        start("test \"$MOONKEEPER_FENCE.$MOONKEEPER_ENDPOINTS.$OTHER\" = 17..y", UINT64_MAX);
    assert_int_equal(wait_exited(s).status, 0);
    supervisor_free(s);
}

static void missing_program_is_reported(void **state)
{
    (void)state;
    const char *const argv[] = {"no-such-program-here", NULL}, *const none[] = {NULL};
    const struct supervisor_spec spec = {
        .argv = argv, .environment = none, .deadline_us = UINT64_MAX, .lock_fd = -1};
    struct supervisor *s = NULL;
    struct errmsg errmsg;
    assert_int_equal(supervisor_start(&all, &spec, &s, &errmsg), ERR_OK);
    struct supervisor_event event = wait_exited(s);
    assert_int_equal(event.kind, SUPERVISOR_FAILED);
    assert_int_equal(event.errnum, ENOENT);
    assert_int_equal(supervisor_failure(&event, argv[0], NULL, &errmsg), ERR_NOT_FOUND);
    supervisor_free(s);
}

/* Runs in its own thread, because a seccomp filter cannot be removed. Returns NULL if filters are
 * not available. */
static void *start_without_close_range(void *errmsg)
{
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_close_range, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    const struct sock_fprog program = {sizeof filter / sizeof filter[0], filter};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 ||
        prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) != 0) {
        return NULL;
    }
    const char *const argv[] = {"true", NULL}, *const none[] = {NULL};
    const struct supervisor_spec spec = {
        .argv = argv, .environment = none, .deadline_us = UINT64_MAX, .lock_fd = -1};
    struct supervisor *s;
    if (supervisor_start(&all, &spec, &s, errmsg) == ERR_OK) {
        supervisor_free(s);
    }
    return errmsg;
}

static void missing_system_call_is_reported(void **state)
{
    (void)state;
    struct errmsg errmsg = {""};
    pthread_t thread;
    void *result;
    assert_int_equal(pthread_create(&thread, NULL, start_without_close_range, &errmsg), 0);
    assert_int_equal(pthread_join(thread, &result), 0);
    if (result == NULL) {
        print_message("skipped: requires seccomp filters\n");
        skip();
    }
    assert_non_null(strstr(errmsg.text, "cannot run true: close_range: Function not implemented"));
}

static void program_is_not_started_after_deadline(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    struct supervisor *s = start(process_tree_script(&tracker), now_us());
    close(tracker.fds[1]);
    struct supervisor_event event = wait_exited(s);
    assert_int_equal(event.kind, SUPERVISOR_FAILED);
    assert_int_equal(event.errnum, ETIME);
    char text[8];
    assert_int_equal(read(tracker.fds[0], text, sizeof text), 0);
    close(tracker.fds[0]);
    supervisor_free(s);
}

static void deadline_kills_all_descendants(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    struct supervisor *s = start(process_tree_script(&tracker), UINT64_MAX);
    tracker_wait_started(&tracker);
    uint64_t deadline_us = now_us() + 200 * MS;
    supervisor_set_deadline(s, deadline_us);
    struct supervisor_event end = wait_exited(s);
    assert_true(end.expired);
    assert_true(now_us() >= deadline_us);
    assert_int_equal(WTERMSIG(end.status), SIGKILL);
    tracker_wait_exited(&tracker);
    supervisor_free(s);
}

/* Returns the first child of a process. For an owner, this is its supervisor. */
static pid_t child_of(pid_t parent)
{
    char path[64], text[64] = "";
    snprintf(path, sizeof path, "/proc/%d/task/%d/children", (int)parent, (int)parent);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    assert_true(fd >= 0);
    assert_true(read(fd, text, sizeof text - 1) > 0);
    close(fd);
    return (pid_t)strtol(text, NULL, 10);
}

static pid_t parent_of(pid_t pid)
{
    char path[64];
    int parent = 0;
    snprintf(path, sizeof path, "/proc/%d/stat", (int)pid);
    FILE *stat = fopen(path, "re");
    assert_non_null(stat);
    assert_int_equal(fscanf(stat, "%*d (%*[^)]) %*c %d", &parent), 1);
    fclose(stat);
    return parent;
}

/* The timer's clock must advance during system suspend, so that an overdue deadline fires on
 * resume. */
static void deadline_includes_suspend_time(void **state)
{
    (void)state;
    char path[64], text[512] = "", clock[32];
    struct supervisor *s = start("exec sleep 100", now_us() + 1000 * (uint64_t)SECOND_US);
    snprintf(path, sizeof path, "/proc/%d/timers", (int)parent_of(wait_started(s)));
    snprintf(clock, sizeof clock, "ClockID: %d\n", CLOCK_BOOTTIME);
    FILE *timers = fopen(path, "re");
    if (timers == NULL) {
        supervisor_free(s);
        print_message("skipped: the kernel lacks CONFIG_CHECKPOINT_RESTORE\n");
        skip();
    }
    assert_true(fread(text, 1, sizeof text - 1, timers) > 0);
    fclose(timers);
    assert_non_null(strstr(text, clock));
    supervisor_free(s);
}

static void deadline_can_be_moved_both_ways(void **state)
{
    (void)state;
    struct supervisor *s = start("exec sleep 100", UINT64_MAX);
    wait_started(s);
    supervisor_set_deadline(s, now_us() + 2000 * MS);
    uint64_t later_us = now_us() + TIMEOUT_US;
    supervisor_set_deadline(s, later_us);
    struct pollfd p = {.fd = supervisor_fd(s), .events = POLLIN};
    assert_int_equal(poll(&p, 1, 2200), 0);
    supervisor_set_deadline(s, now_us());
    assert_true(wait_exited(s).expired);
    assert_true(now_us() < later_us);
    supervisor_free(s);
}

static void signals_are_forwarded(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    char script[100];
    snprintf(script, sizeof script, "trap 'exit 9' USR1; echo 1 >&%d; while :; do sleep 0.01; done",
             tracker.fds[1]);
    struct supervisor *s = start(script, UINT64_MAX);
    tracker_wait_started(&tracker);
    supervisor_signal(s, SIGUSR1);
    assert_int_equal(WEXITSTATUS(wait_exited(s).status), 9);
    supervisor_free(s);
    close(tracker.fds[0]);
}

/* Starts an orphaned daemon with its own session and environment. It runs at_term on SIGTERM. */
static struct supervisor *start_daemon(const struct tracker *tracker, const char *at_term,
                                       uint64_t stop_us)
{
    char script[400];
    snprintf(script, sizeof script,
             "trap 'exit 3' USR1; (env -i PATH=\"$PATH\" setsid sh -c '"
             "trap \"%s\" TERM; echo 1 >&%d; while :; do sleep 0.01; done' &); "
             "while :; do sleep 0.01; done",
             at_term, tracker->fds[1]);
    return start_with(script, UINT64_MAX, stop_us);
}

static void orphans_receive_sigterm(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    char at_term[64], text[64];
    snprintf(at_term, sizeof at_term, "sleep 0.1; echo stopped >&%d; exit", tracker.fds[1]);
    struct supervisor *s = start_daemon(&tracker, at_term, TIMEOUT_US);
    tracker_wait_started(&tracker);
    supervisor_signal(s, SIGUSR1);
    assert_int_equal(WEXITSTATUS(wait_exited(s).status), 3);
    ssize_t size = read(tracker.fds[0], text, sizeof text);
    assert_int_equal(size, strlen("stopped\n"));
    assert_int_equal(tracker_wait_exited(&tracker) / SECOND_US, 0);
    supervisor_free(s);
}

static void orphans_ignoring_sigterm_are_killed(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    struct supervisor *s = start_daemon(&tracker, "", 200 * MS);
    tracker_wait_started(&tracker);
    uint64_t from_us = now_us();
    supervisor_signal(s, SIGUSR1);
    assert_int_equal(WEXITSTATUS(wait_exited(s).status), 3);
    assert_true(now_us() >= from_us + 200 * MS);
    tracker_wait_exited(&tracker);
    supervisor_free(s);
}

/* While the supervisor scans for descendants, the program keeps forking orphans that call setsid()
 * and exec(). */
static void continuously_forking_program_cannot_escape(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    char script[300];
    snprintf(script, sizeof script,
             "setsid sh -c 'while :; do setsid sh -c \"setsid sleep 100 & exec sleep 0.003\" & "
             "echo 1 >&%d; done' & sleep 0.3; exit 4",
             tracker.fds[1]);
    struct supervisor *s = start_with(script, UINT64_MAX, 0);
    tracker_wait_started(&tracker);
    assert_int_equal(WEXITSTATUS(wait_exited(s).status), 4);
    assert_true(tracker_wait_exited(&tracker) < SECOND_US);
    supervisor_free(s);
}

/* Forks an owner process that starts a supervisor, sends itself signal_number and waits. The
 * program's deadline is lives_us after its start. */
static pid_t start_owner(struct tracker *tracker, const char *script, uint64_t lives_us,
                         int signal_number)
{
    pid_t owner = fork();
    assert_true(owner >= 0);
    if (owner == 0) {
        struct supervisor *s = start(script, UINT64_MAX);
        close(tracker->fds[1]);
        wait_started(s);
        supervisor_set_deadline(s, lives_us == UINT64_MAX ? UINT64_MAX : now_us() + lives_us);
        raise(signal_number);
        for (;;) {
            pause();
        }
    }
    tracker_wait_started(tracker);
    if (signal_number == SIGSTOP) { /* A running owner would kill the orphans itself. */
        int status;
        assert_int_equal(waitpid(owner, &status, WUNTRACED), owner);
        assert_true(WIFSTOPPED(status));
    }
    return owner;
}

/* Kills the owner and reaps its supervisor, which may have been reparented to this process. */
static void kill_owner(pid_t owner)
{
    uint64_t until_us = now_us() + TIMEOUT_US;
    pid_t ended;
    kill(owner, SIGKILL);
    while ((ended = waitpid(-1, NULL, WNOHANG)) >= 0) {
        assert_true(ended > 0 || now_us() < until_us);
        usleep(ended > 0 ? 0 : 1000);
    }
}

static void stopped_owner_does_not_extend_deadline(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    uint64_t from_us = now_us();
    pid_t owner = start_owner(&tracker, process_tree_script(&tracker), SECOND_US, SIGSTOP);
    tracker_wait_exited(&tracker);
    assert_true(now_us() >= from_us + SECOND_US);
    kill_owner(owner);
}

/* Covers a process group that is not managed by a job control shell. */
static void stopped_owners_group_receives_no_sighup(void **state)
{
    (void)state;
    pid_t alone = fork();
    assert_true(alone >= 0);
    if (alone == 0) {
        setsid();
        stopped_owner_does_not_extend_deadline(NULL);
        _exit(0);
    }
    int status;
    assert_int_equal(waitpid(alone, &status, 0), alone);
    assert_true(WIFEXITED(status));
    assert_int_equal(WEXITSTATUS(status), 0);
}

static void program_is_killed_when_owner_exits(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    pid_t owner = start_owner(&tracker, process_tree_script(&tracker), UINT64_MAX, SIGCONT);
    kill(owner, SIGKILL);
    tracker_wait_exited(&tracker);
    kill_owner(owner);
}

static void stopped_supervisor_resumes_at_deadline(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    struct supervisor *s = start(process_tree_script(&tracker), now_us() + TIMEOUT_US / 2);
    pid_t program = wait_started(s);
    tracker_wait_started(&tracker);
    supervisor_set_deadline(s, now_us() + 300 * MS);
    kill(parent_of(program), SIGSTOP);
    assert_true(wait_exited(s).expired);
    tracker_wait_exited(&tracker);
    supervisor_free(s);
}

/* Sends SIGSTOP and waits until it has taken effect. */
static void suspend(pid_t pid)
{
    char path[64], state = 0;
    snprintf(path, sizeof path, "/proc/%d/stat", (int)pid);
    for (uint64_t until_us = now_us() + TIMEOUT_US; state != 'T'; usleep(1000)) {
        assert_true(now_us() < until_us);
        kill(pid, SIGSTOP);
        FILE *stat = fopen(path, "re");
        assert_non_null(stat);
        assert_int_equal(fscanf(stat, "%*d (%*[^)]) %c", &state), 1);
        fclose(stat);
    }
}

static void stopped_supervisor_resumes_when_owner_exits(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    pid_t owner = start_owner(&tracker, process_tree_script(&tracker), UINT64_MAX, SIGCONT);
    pid_t monitor = child_of(owner);
    suspend(monitor);
    suspend(child_of(monitor));
    kill(owner, SIGKILL);
    tracker_wait_exited(&tracker);
    kill_owner(owner);
}

/* Stops a process in a way that SIGCONT does not end, like a wait for memory. */
static bool block(pid_t pid)
{
    if (ptrace(PTRACE_SEIZE, pid, NULL, NULL) != 0) {
        return false;
    }
    assert_int_equal(ptrace(PTRACE_INTERRUPT, pid, NULL, NULL), 0);
    assert_int_equal(waitpid(pid, NULL, 0), pid);
    return true;
}

/* A supervisor closes the descriptors that it has inherited after it has reported the start. */
static void wait_closed(pid_t pid, int fd)
{
    char path[64], target[64];
    snprintf(path, sizeof path, "/proc/%d/fd/%d", (int)pid, fd);
    uint64_t until_us = now_us() + TIMEOUT_US;
    while (readlink(path, target, sizeof target) > 0) {
        assert_true(now_us() < until_us);
        usleep(1000);
    }
}

static void check_deadline_while_blocked(bool blocks_monitor)
{
    struct tracker tracker = tracker_new();
    struct supervisor *s = start(process_tree_script(&tracker), UINT64_MAX);
    pid_t supervisor = parent_of(wait_started(s));
    pid_t blocked = blocks_monitor ? supervisor_pid(s) : supervisor;
    tracker_wait_started(&tracker);
    wait_closed(supervisor, tracker.fds[1]);
    if (!block(blocked)) {
        supervisor_free(s);
        close(tracker.fds[0]);
        print_message("skipped: requires ptrace\n");
        skip();
    }
    uint64_t deadline_us = now_us() + 50 * MS;
    supervisor_set_deadline(s, deadline_us);
    tracker_wait_exited(&tracker);
    assert_true(now_us() >= deadline_us);
    supervisor_set_deadline(s, UINT64_MAX); /* A late renewal does not hide the expiry. */
    assert_int_equal(ptrace(PTRACE_DETACH, blocked, NULL, NULL), 0);
    assert_true(wait_exited(s).expired);
    supervisor_free(s);
}

static void deadline_holds_while_supervisor_is_blocked(void **state)
{
    (void)state;
    check_deadline_while_blocked(false);
}

static void deadline_holds_while_monitor_is_blocked(void **state)
{
    (void)state;
    check_deadline_while_blocked(true);
}

static void owner_kills_orphans_of_killed_supervisor(void **state)
{
    (void)state;
    struct supervisor *other = start("exec sleep 100", UINT64_MAX);
    wait_started(other);
    struct tracker tracker = tracker_new();
    struct supervisor *s = start(process_tree_script(&tracker), UINT64_MAX);
    pid_t program = wait_started(s);
    tracker_wait_started(&tracker);
    kill(parent_of(program), SIGKILL);
    assert_int_equal(WTERMSIG(wait_exited(s).status), SIGKILL);
    assert_true(tracker_wait_exited(&tracker) < SECOND_US);
    supervisor_free(s);
    struct supervisor_event event;
    assert_false(supervisor_read(other, &event)); /* The other program keeps running. */
    supervisor_free(other);
}

static void program_dies_with_supervisor_while_owner_is_stopped(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    char script[64];
    snprintf(script, sizeof script, "echo 1 >&%d; exec sleep 100", tracker.fds[1]);
    pid_t owner = start_owner(&tracker, script, UINT64_MAX, SIGSTOP);
    pid_t second = child_of(owner), supervisor = child_of(second);
    wait_closed(second, tracker.fds[1]);
    suspend(second); /* Now only the kernel can kill the program. */
    kill(supervisor, SIGKILL);
    tracker_wait_exited(&tracker);
    kill(second, SIGCONT);
    kill_owner(owner);
}

static void releasing_supervisor_kills_program(void **state)
{
    (void)state;
    struct tracker tracker = tracker_new();
    struct supervisor *s = start(process_tree_script(&tracker), UINT64_MAX);
    tracker_wait_started(&tracker);
    supervisor_kill(s);
    assert_int_equal(WTERMSIG(wait_exited(s).status), SIGKILL);
    tracker_wait_exited(&tracker);
    supervisor_free(s);
}

/* The first run leaves an orphan and writes its PID to a file. */
static void service_restarts_while_orphans_remain(void **state)
{
    (void)state;
    char path[] = "/tmp/mk-again-XXXXXX", script[300], text[32] = "";
    int fd = mkstemp(path);
    snprintf(script, sizeof script,
             "if test -s %s; then exec sleep 100; fi; sleep 100 & echo $! > %s", path, path);
    const char *const argv[] = {"sh", "-c", script, NULL}, *const environment[] = {NULL};
    const struct supervisor_spec spec = {.argv = argv,
                                         .environment = environment,
                                         .deadline_us = UINT64_MAX,
                                         .stop_signal = SIGTERM,
                                         .stop_us = TIMEOUT_US,
                                         .detached = true,
                                         .restart = true,
                                         .lock_fd = -1};
    struct supervisor *s = NULL;
    assert_int_equal(supervisor_start(&all, &spec, &s, NULL), ERR_OK);
    pid_t first = wait_started(s);
    assert_int_not_equal(wait_started(s), first);
    assert_true(read(fd, text, sizeof text - 1) > 0);
    pid_t left = (pid_t)strtol(text, NULL, 10);
    assert_int_equal(kill(left, 0), 0);
    supervisor_signal(s, SIGTERM); /* Terminates both processes. */
    struct supervisor_event end = wait_exited(s);
    assert_int_equal(WTERMSIG(end.status), SIGTERM);
    assert_int_equal(kill(left, 0), -1);
    supervisor_free(s);
    close(fd);
    unlink(path);
}

static bool raise_ambient_capabilities(uint32_t mask)
{
    struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct data[2] = {{0}};
    bool ok = syscall(SYS_capget, &header, data) == 0;
    data[0].inheritable |= mask;
    ok = ok && syscall(SYS_capset, &header, data) == 0;
    for (unsigned i = 0; ok && i < 32; i++) {
        ok = (mask >> i & 1) == 0 || prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, i, 0, 0) == 0;
    }
    return ok;
}

static void only_network_administration_is_withheld(void **state)
{
    (void)state;
    prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0);
    bool is_raised = raise_ambient_capabilities(1u << CAP_NET_BIND_SERVICE | 1u << CAP_NET_ADMIN |
                                                1u << CAP_NET_RAW);
    for (int drops = 0; is_raised && drops <= 1; drops++) {
        const char *const argv[] = {"grep", "-q", drops ? "^CapAmb:.0*400$" : "^CapAmb:.0*3400$",
                                    "/proc/self/status", NULL};
        const char *const environment[] = {NULL};
        const struct supervisor_spec spec = {.argv = argv,
                                             .environment = environment,
                                             .deadline_us = UINT64_MAX,
                                             .drops_net_admin = drops,
                                             .lock_fd = -1};
        struct supervisor *s;
        assert_int_equal(supervisor_start(&all, &spec, &s, NULL), ERR_OK);
        assert_int_equal(await(s, SUPERVISOR_EXITED, SUPERVISOR_EXITED).status, 0);
        supervisor_free(s);
    }
    prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0);
    if (!is_raised) {
        print_message("skipped: requires CAP_NET_ADMIN\n");
        skip();
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_network_administration_is_withheld),
        cmocka_unit_test(exit_code_is_reported),
        cmocka_unit_test(environment_is_inherited_and_extended),
        cmocka_unit_test(missing_program_is_reported),
        cmocka_unit_test(missing_system_call_is_reported),
        cmocka_unit_test(program_is_not_started_after_deadline),
        cmocka_unit_test(deadline_kills_all_descendants),
        cmocka_unit_test(deadline_includes_suspend_time),
        cmocka_unit_test(deadline_can_be_moved_both_ways),
        cmocka_unit_test(signals_are_forwarded),
        cmocka_unit_test(orphans_receive_sigterm),
        cmocka_unit_test(orphans_ignoring_sigterm_are_killed),
        cmocka_unit_test(continuously_forking_program_cannot_escape),
        cmocka_unit_test(stopped_owner_does_not_extend_deadline),
        cmocka_unit_test(stopped_owners_group_receives_no_sighup),
        cmocka_unit_test(program_is_killed_when_owner_exits),
        cmocka_unit_test(stopped_supervisor_resumes_at_deadline),
        cmocka_unit_test(stopped_supervisor_resumes_when_owner_exits),
        cmocka_unit_test(deadline_holds_while_supervisor_is_blocked),
        cmocka_unit_test(deadline_holds_while_monitor_is_blocked),
        cmocka_unit_test(owner_kills_orphans_of_killed_supervisor),
        cmocka_unit_test(program_dies_with_supervisor_while_owner_is_stopped),
        cmocka_unit_test(releasing_supervisor_kills_program),
        cmocka_unit_test(service_restarts_while_orphans_remain),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
