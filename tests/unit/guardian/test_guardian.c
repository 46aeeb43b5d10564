/* Tests the guardian with stub nodes that exit in various ways. Uses real processes but no
 * network. */
#include "guardian/guardian.h"

#include <inttypes.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include <cmocka.h>

#include "base/exit_codes.h"
#include "guardian/backoff.h"
#include "guardian/memory_holder.h"
#include "os/process/supervisor.h"

enum { DEADLINE_MS = 20000 };

/* Memory shared by the test, the guardian and the node. */
struct shared {
    _Atomic int starts;
    _Atomic int node;
    _Atomic int child, grandchild;
    _Atomic int holder_pid;
    uint8_t incarnations[8][16];
    bool new_guardian[8];
    bool manual_restart;
    int proxy_status; /* see crash_with_proxy() */
    char log[1024];   /* lines that the guardian has logged, as far as they fit */
};

static struct shared *shared;

static uint64_t now_us(void)
{
    struct timespec t;
    clock_gettime(CLOCK_BOOTTIME, &t);
    return (uint64_t)t.tv_sec * 1000000 + (uint64_t)t.tv_nsec / 1000;
}

static int set_up(void **state)
{
    (void)state;
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    return shared == MAP_FAILED;
}

static int tear_down(void **state)
{
    (void)state;
    munmap(shared, sizeof *shared);
    return 0;
}

static int64_t fixed_wall_ms(void *clock)
{
    (void)clock;
    return 0;
}

static void keep_line(void *sink, const char *line, size_t size_bytes)
{
    (void)sink;
    size_t used = strlen(shared->log);
    snprintf(shared->log + used, sizeof shared->log - used, "%.*s", (int)size_bytes, line);
}

static pid_t run(int (*node)(void *ctx, const struct guardian_host *host))
{
    pid_t pid = fork();
    if (pid == 0) {
        const struct log log = {
            .level = LOG_LEVEL_WARN, .wall_ms = fixed_wall_ms, .write = keep_line};
        const struct guardian_options options = {
            .node = node, .log = &log, .manual_restart = shared->manual_restart};
        _exit(guardian_run(&options));
    }
    assert_true(pid > 0);
    return pid;
}

static int wait_for_exit(pid_t pid)
{
    int status;
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_true(WIFEXITED(status));
    return WEXITSTATUS(status);
}

/* Polls until the condition is true. */
#define EVENTUALLY(condition)                                         \
    do {                                                              \
        uint64_t until_us_ = now_us() + DEADLINE_MS * UINT64_C(1000); \
        while (!(condition)) {                                        \
            assert_true(now_us() < until_us_);                        \
            nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);  \
        }                                                             \
    } while (0)

/* Returns the process state from proc(5), or 'X' if the process does not exist. */
static char process_state(pid_t pid)
{
    char path[64], state = 'X';
    snprintf(path, sizeof path, "/proc/%d/stat", (int)pid);
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return 'X';
    }
    if (fscanf(file, "%*d (%*[^)]) %c", &state) != 1) {
        state = 'X';
    }
    fclose(file);
    return state;
}

/* Returns true if the process has exited, even if it is still a zombie. */
static bool is_dead(pid_t pid)
{
    char state = process_state(pid);
    return state == 'Z' || state == 'X';
}

/* ---- Stub nodes ------------------------------------------------------------------------------ */

static int record_start(const struct guardian_host *host)
{
    int start = atomic_load(&shared->starts);
    memcpy(shared->incarnations[start], host->page->incarnation, 16);
    shared->new_guardian[start] = host->page->guardian_is_new;
    host->page->guardian_is_new = false;
    shared->node = getpid();
    return atomic_fetch_add(&shared->starts, 1) + 1;
}

static void become_ready(const struct guardian_host *host)
{
    atomic_store(&host->page->ready, true);
    guardian_wake(host->wake_fd);
}

static void wait_forever(void)
{
    for (;;) {
        pause();
    }
}

/* Starts a child process that spawns a daemon. The daemon is orphaned and has its own session and
 * environment. */
static void start_descendants(void)
{
    static struct supervisors all = LIST_HEAD_INITIALIZER(all);
    int fds[2], grandchild;
    char script[200], text[64] = "";
    if (pipe(fds) != 0) {
        _exit(99);
    }
    snprintf(script, sizeof script,
             "(env -i PATH=\"$PATH\" setsid sh -c 'echo $$ >&%d; exec sleep 100' &); "
             "exec sleep 100",
             fds[1]);
    const char *const argv[] = {"sh", "-c", script, NULL}, *const none[] = {NULL};
    const struct supervisor_spec spec = {
        .argv = argv, .environment = none, .deadline_us = UINT64_MAX, .lock_fd = -1};
    struct supervisor *s;
    struct supervisor_event event;
    if (supervisor_start(&all, &spec, &s, NULL) != ERR_OK ||
        read(fds[0], text, sizeof text - 1) <= 0 || sscanf(text, "%d", &grandchild) != 1) {
        _exit(99);
    }
    while (!supervisor_read(s, &event)) { /* The grandchild can run before the start is reported. */
        nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
    }
    shared->child = event.pid;
    shared->grandchild = grandchild;
}

static int crash_twice(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (record_start(host) < 3) {
        raise(SIGKILL);
    }
    return 0;
}

static int die_of_real_time_signal(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (record_start(host) == 1) {
        raise(SIGRTMIN);
    }
    return 0;
}

static int fail_at_startup(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    record_start(host);
    return 2;
}

static int exit_with_disk_error(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    record_start(host);
    become_ready(host);
    return EXIT_STORAGE;
}

static int ready_then_fails_once(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    int start = record_start(host);
    become_ready(host);
    return start == 1 ? 1 : 0;
}

static int fail_permanently(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    record_start(host);
    atomic_store(&host->page->next, GUARDIAN_EXIT);
    become_ready(host);
    return 1;
}

static int crash_on_first_start(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (record_start(host) == 1) {
        become_ready(host);
        raise(SIGKILL);
    }
    return 0;
}

static int crash_with_descendants(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (record_start(host) == 1) {
        start_descendants();
        raise(SIGKILL);
    }
    return process_state(shared->child) == 'X' && process_state(shared->grandchild) == 'X' ? 0 : 1;
}

/* Crashes while a proxy is running. The next node exits with the number of revealed proofs. */
static int crash_with_proxy(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (record_start(host) > 1) {
        host->page->next = GUARDIAN_EXIT;
        return (int)host->page->revealed_count;
    }
    become_ready(host);
    pid_t node = getpid(), proxy = fork();
    if (proxy == 0) {
        while (kill(node, 0) == 0) { /* The guardian reaps the node after killing its orphans. */
            nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
        }
        _exit(shared->proxy_status);
    }
    host->page->proxies[3] = proxy;
    return raise(SIGKILL);
}

/* Leaves a proxy that does not exit. The next node kills it once the guardian has reported it. */
static int crash_with_stuck_proxy(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    become_ready(host);
    if (record_start(host) == 1) {
        pid_t proxy = fork();
        if (proxy == 0) {
            wait_forever();
        }
        host->page->proxies[0] = shared->child = proxy;
        return raise(SIGKILL);
    }
    host->page->next = GUARDIAN_EXIT;
    bool is_reported = host->page->orphan == GUARDIAN_PID_OF_RUNNER;
    kill(shared->child, SIGKILL);
    while (host->page->orphan != 0) {
        nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
    }
    return is_reported && host->page->revealed_count == 0 ? 0 : 99;
}

static int stop_with_descendants(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    record_start(host);
    start_descendants();
    raise(SIGSTOP);
    return 0;
}

/* Exits with 0 if core dumps are disabled for the node but its children inherit the original
 * limit. */
static int check_core_limits(void *ctx, const struct guardian_host *host)
{
    (void)ctx, (void)host;
    struct rlimit own;
    struct supervisors all = LIST_HEAD_INITIALIZER(all);
    const char *const argv[] = {"sh", "-c", "test \"$(ulimit -c) $(ulimit -Hc)\" = '8 16'", NULL};
    const struct supervisor_spec spec = {.argv = argv,
                                         .environment = argv + 3,
                                         .deadline_us = UINT64_MAX,
                                         .detached = true,
                                         .lock_fd = -1};
    struct supervisor *s;
    struct supervisor_event event = {.kind = SUPERVISOR_STARTED};
    if (getrlimit(RLIMIT_CORE, &own) != 0 || own.rlim_cur > 1 ||
        supervisor_start(&all, &spec, &s, NULL) != ERR_OK) {
        return 2;
    }
    while (event.kind != SUPERVISOR_EXITED) {
        supervisor_read(s, &event);
    }
    supervisor_free(s);
    return WEXITSTATUS(event.status);
}

static int wait_for_sigterm(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGTERM);
    sigprocmask(SIG_BLOCK, &set, NULL);
    record_start(host);
    become_ready(host);
    int signal_number;
    sigwait(&set, &signal_number);
    return 0;
}

static int ignore_sigterm(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    signal(SIGTERM, SIG_IGN);
    record_start(host);
    become_ready(host);
    wait_forever();
    return 0;
}

enum { LARGE_BYTES = 64 << 20 };

static int crash_with_large_heap(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (atomic_load(&shared->starts) == 0) {
        memset(malloc(LARGE_BYTES), 1, LARGE_BYTES);
        shared->holder_pid = host->page->memory_holder;
        record_start(host);
        wait_forever();
    }
    record_start(host);
    return is_dead(shared->holder_pid) ? 0 : 1;
}

/* ---- Tests ----------------------------------------------------------------------------------- */

static void killed_node_restarts_with_new_incarnation(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(crash_twice)), 0);
    assert_int_equal(shared->starts, 3);
    assert_memory_not_equal(shared->incarnations[0], shared->incarnations[1], 16);
    assert_memory_not_equal(shared->incarnations[1], shared->incarnations[2], 16);
    assert_true(shared->new_guardian[0]);
    assert_false(shared->new_guardian[1] || shared->new_guardian[2]);
}

static void real_time_signal_is_named_in_the_log(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(die_of_real_time_signal)), 0);
    assert_non_null(strstr(shared->log, "signal=RT "));
}

static void startup_failure_is_not_retried(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(fail_at_startup)), 2);
    assert_int_equal(shared->starts, 1);
}

static void node_is_not_restarted_after_disk_failure(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(exit_with_disk_error)), EXIT_STORAGE);
    assert_int_equal(shared->starts, 1);
}

static void node_is_restarted_after_runtime_failure(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(ready_then_fails_once)), 0);
    assert_int_equal(shared->starts, 2);
}

static void permanent_failure_stops_guardian(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(fail_permanently)), 1);
    assert_int_equal(shared->starts, 1);
}

static void deferred_restart_waits_for_request(void **state)
{
    (void)state;
    shared->manual_restart = true;
    pid_t guardian = run(crash_on_first_start);
    EVENTUALLY(shared->node != 0);
    EVENTUALLY(process_state(shared->node) == 'X'); /* reaped */
    nanosleep(&(struct timespec){.tv_nsec = 20 * BACKOFF_MIN_US * 1000L}, NULL);
    assert_int_equal(shared->starts, 1);
    kill(guardian, SIGHUP);
    assert_int_equal(wait_for_exit(guardian), 0);
    assert_int_equal(shared->starts, 2);
}

static void orphans_are_killed_before_restart(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(crash_with_descendants)), 0);
    assert_int_equal(shared->starts, 2);
}

static void exit_proof_follows_the_confirmation_of_a_proxy(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(crash_with_proxy)), 1);
}

static void exit_proof_is_withheld_if_a_proxy_fails(void **state)
{
    (void)state;
    shared->proxy_status = EXIT_FAILURE;
    assert_int_equal(wait_for_exit(run(crash_with_proxy)), 0);
    assert_int_equal(shared->starts, 2);
}

static void survivor_is_reported_to_the_next_node_until_it_exits(void **state)
{
    (void)state;
    assert_int_equal(wait_for_exit(run(crash_with_stuck_proxy)), 0);
}

static uint64_t resident_bytes(pid_t pid)
{
    char path[64];
    uint64_t pages = 0;
    snprintf(path, sizeof path, "/proc/%d/statm", (int)pid);
    FILE *file = fopen(path, "re");
    if (file != NULL) {
        if (fscanf(file, "%*u %" SCNu64, &pages) != 1) {
            pages = 0;
        }
        fclose(file);
    }
    return pages * (uint64_t)sysconf(_SC_PAGESIZE);
}

/* Freeing a large address space is slow and would delay the election of a new leader. */
static void exit_is_detected_before_memory_is_freed(void **state)
{
    (void)state;
#ifdef MEMORY_HOLDER_DISABLED
    print_message("skipped: sanitizers do not support the CLONE_VM process\n");
    skip();
#endif
    pid_t guardian = run(crash_with_large_heap);
    EVENTUALLY(shared->starts == 1);
    kill(guardian, SIGSTOP);
    kill(shared->node, SIGKILL);
    EVENTUALLY(process_state(shared->node) == 'Z');
    assert_true(resident_bytes(shared->holder_pid) >= LARGE_BYTES);
    kill(guardian, SIGCONT);
    assert_int_equal(wait_for_exit(guardian), 0);
    assert_int_equal(shared->starts, 2);
}

static void killing_memory_holder_kills_node(void **state)
{
    (void)state;
#ifdef MEMORY_HOLDER_DISABLED
    print_message("skipped: sanitizers do not support the CLONE_VM process\n");
    skip();
#endif
    pid_t guardian = run(crash_with_large_heap);
    EVENTUALLY(shared->starts == 1);
    assert_int_not_equal(shared->holder_pid, 0);
    kill(shared->holder_pid, SIGKILL);
    assert_int_equal(wait_for_exit(guardian), 0);
    assert_int_equal(shared->starts, 2);
}

static void core_dumps_are_disabled_only_for_node(void **state)
{
    (void)state;
    enum { BLOCK = 512 };
    pid_t parent = fork();
    if (parent == 0) {
        /* Prevent the sanitizers from changing the core size limit. */
        setenv("ASAN_OPTIONS", "disable_coredump=0", 1);
        setenv("TSAN_OPTIONS", "disable_coredump=0", 1);
        const struct rlimit given = {.rlim_cur = 8 * BLOCK, .rlim_max = 16 * BLOCK};
        _exit(setrlimit(RLIMIT_CORE, &given) == 0 ? wait_for_exit(run(check_core_limits)) : 3);
    }
    assert_int_equal(wait_for_exit(parent), 0);
}

static pid_t parent_of(pid_t pid)
{
    char path[64];
    int parent = 0;
    snprintf(path, sizeof path, "/proc/%d/stat", (int)pid);
    FILE *file = fopen(path, "re");
    assert_non_null(file);
    assert_int_equal(fscanf(file, "%*d (%*[^)]) %*c %d", &parent), 1);
    fclose(file);
    return parent;
}

/* The orphans are reparented to the node, which cannot kill them while it is stopped. */
static void supervisor_orphans_are_killed_while_node_is_stopped(void **state)
{
    (void)state;
    pid_t guardian = run(stop_with_descendants);
    EVENTUALLY(shared->grandchild != 0 && process_state(shared->node) == 'T');
    assert_false(is_dead(shared->grandchild));
    kill(parent_of(shared->child), SIGKILL);
    EVENTUALLY(is_dead(shared->child) && is_dead(shared->grandchild));
    assert_int_equal(process_state(shared->node), 'T');
    kill(shared->node, SIGCONT);
    assert_int_equal(wait_for_exit(guardian), 0);
}

static void node_does_not_outlive_its_guardian(void **state)
{
    (void)state;
    pid_t guardian = run(wait_for_sigterm);
    EVENTUALLY(shared->node != 0);
    kill(guardian, SIGKILL);
    assert_int_equal(waitpid(guardian, NULL, 0), guardian);
    EVENTUALLY(is_dead(shared->node));
}

static void first_sigterm_shuts_down_gracefully(void **state)
{
    (void)state;
    pid_t guardian = run(wait_for_sigterm);
    EVENTUALLY(shared->node != 0);
    kill(guardian, SIGTERM);
    assert_int_equal(wait_for_exit(guardian), 0);
    assert_int_equal(shared->starts, 1);
}

static void second_sigterm_exits_immediately(void **state)
{
    (void)state;
    pid_t guardian = run(ignore_sigterm);
    EVENTUALLY(shared->node != 0);
    uint64_t until_us = now_us() + DEADLINE_MS * UINT64_C(1000);
    int status;
    while (waitpid(guardian, &status, WNOHANG) == 0) { /* Identical signals may be coalesced. */
        assert_true(now_us() < until_us);
        kill(guardian, SIGTERM);
        nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
    }
    assert_true(WIFEXITED(status));
    assert_int_equal(WEXITSTATUS(status), 1);
    assert_true(is_dead(shared->node));
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(killed_node_restarts_with_new_incarnation),
        TEST(real_time_signal_is_named_in_the_log),
        TEST(startup_failure_is_not_retried),
        TEST(node_is_not_restarted_after_disk_failure),
        TEST(node_is_restarted_after_runtime_failure),
        TEST(permanent_failure_stops_guardian),
        TEST(deferred_restart_waits_for_request),
        TEST(orphans_are_killed_before_restart),
        TEST(survivor_is_reported_to_the_next_node_until_it_exits),
        TEST(exit_proof_follows_the_confirmation_of_a_proxy),
        TEST(exit_proof_is_withheld_if_a_proxy_fails),
        TEST(exit_is_detected_before_memory_is_freed),
        TEST(killing_memory_holder_kills_node),
        TEST(core_dumps_are_disabled_only_for_node),
        TEST(supervisor_orphans_are_killed_while_node_is_stopped),
        TEST(node_does_not_outlive_its_guardian),
        TEST(first_sigterm_shuts_down_gracefully),
        TEST(second_sigterm_exits_immediately),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
