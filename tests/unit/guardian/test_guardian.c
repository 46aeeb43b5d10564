/* The guardian with nodes that do nothing but die in some way: real processes, no network. */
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

#include "guardian/backoff.h"
#include "guardian/memory_holder.h"
#include "os/process/supervisor.h"

enum { DEADLINE_MS = 20000 };

/* What the test, the guardian and its node all see. */
struct scene {
    _Atomic int starts;
    _Atomic int node;
    _Atomic int child, grandchild;
    _Atomic int heir;
    uint8_t incarnations[8][16];
    bool new_guardian[8];
};

static struct scene *scene;

static uint64_t now_us(void)
{
    struct timespec t;
    clock_gettime(CLOCK_BOOTTIME, &t);
    return (uint64_t)t.tv_sec * 1000000 + (uint64_t)t.tv_nsec / 1000;
}

static int set_up(void **state)
{
    (void)state;
    scene = mmap(NULL, sizeof *scene, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    return scene == MAP_FAILED;
}

static int tear_down(void **state)
{
    (void)state;
    munmap(scene, sizeof *scene);
    return 0;
}

static pid_t run(int (*node)(void *ctx, const struct guardian_host *host))
{
    pid_t pid = fork();
    if (pid == 0) {
        const struct guardian_options options = {.node = node};
        _exit(guardian_run(&options));
    }
    assert_true(pid > 0);
    return pid;
}

static int status_of(pid_t pid)
{
    int status;
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_true(WIFEXITED(status));
    return WEXITSTATUS(status);
}

/* Poll until the condition holds. */
#define EVENTUALLY(condition)                                         \
    do {                                                              \
        uint64_t until_us_ = now_us() + DEADLINE_MS * UINT64_C(1000); \
        while (!(condition)) {                                        \
            assert_true(now_us() < until_us_);                        \
            nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);  \
        }                                                             \
    } while (0)

/* As proc(5) has it; 'X': gone. */
static char state_of(pid_t pid)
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

/* Gone or a zombie. */
static bool is_dead(pid_t pid)
{
    char state = state_of(pid);
    return state == 'Z' || state == 'X';
}

/* ---- nodes ---------------------------------------------------------------------------------- */

static int begin(const struct guardian_host *host)
{
    int start = atomic_load(&scene->starts);
    memcpy(scene->incarnations[start], host->page->incarnation, 16);
    scene->new_guardian[start] = host->page->guardian_is_new;
    scene->node = getpid();
    return atomic_fetch_add(&scene->starts, 1) + 1;
}

static void become_ready(const struct guardian_host *host)
{
    atomic_store(&host->page->ready, true);
    guardian_wake(host->wake_fd);
}

static void wait_for_ever(void)
{
    for (;;) {
        pause();
    }
}

/* A program, and a daemon that it has started: without a parent, in a session of its own, with
 * another environment. */
static void start_family(void)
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
    struct supervisor_event news;
    if (supervisor_start(&all, &spec, &s, NULL) != ERR_OK ||
        read(fds[0], text, sizeof text - 1) <= 0 || sscanf(text, "%d", &grandchild) != 1 ||
        !supervisor_read(s, &news)) {
        _exit(99);
    }
    scene->child = news.pid;
    scene->grandchild = grandchild;
}

static int killed_twice(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (begin(host) < 3) {
        raise(SIGKILL);
    }
    return 0;
}

static int rejects(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    begin(host);
    return 2;
}

static int loses_its_disk(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    begin(host);
    become_ready(host);
    return GUARDIAN_EXIT_STORAGE;
}

static int ready_then_fails_once(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    int start = begin(host);
    become_ready(host);
    return start == 1 ? 1 : 0;
}

static int ready_then_has_no_future(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    begin(host);
    atomic_store(&host->page->next, GUARDIAN_EXIT);
    become_ready(host);
    return 1;
}

static int killed_once_and_not_to_be_restarted(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (begin(host) == 1) {
        atomic_store(&host->page->next, GUARDIAN_WAIT);
        become_ready(host);
        raise(SIGKILL);
    }
    return 0;
}

static int dies_with_a_family(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (begin(host) == 1) {
        start_family();
        raise(SIGKILL);
    }
    return state_of(scene->child) == 'X' && state_of(scene->grandchild) == 'X' ? 0 : 1;
}

static int stops_with_a_family(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    begin(host);
    start_family();
    raise(SIGSTOP);
    return 0;
}

/* Exits with 0 if the node writes no core files, and its programs may as we may. */
static int limits_its_core_files(void *ctx, const struct guardian_host *host)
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
    struct supervisor_event news = {.kind = SUPERVISOR_STARTED};
    if (getrlimit(RLIMIT_CORE, &own) != 0 || own.rlim_cur > 1 ||
        supervisor_start(&all, &spec, &s, NULL) != ERR_OK) {
        return 2;
    }
    while (news.kind != SUPERVISOR_EXITED) {
        supervisor_read(s, &news);
    }
    supervisor_free(s);
    return WEXITSTATUS(news.status);
}

static int waits_for_term(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGTERM);
    sigprocmask(SIG_BLOCK, &set, NULL);
    begin(host);
    become_ready(host);
    int signal_number;
    sigwait(&set, &signal_number);
    return 0;
}

static int ignores_term(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    signal(SIGTERM, SIG_IGN);
    begin(host);
    become_ready(host);
    wait_for_ever();
    return 0;
}

enum { LARGE_BYTES = 64 << 20 };

static int killed_once_with_much_memory(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    if (atomic_load(&scene->starts) == 0) {
        memset(malloc(LARGE_BYTES), 1, LARGE_BYTES);
        scene->heir = host->page->memory_holder;
        begin(host);
        wait_for_ever();
    }
    begin(host);
    return is_dead(scene->heir) ? 0 : 1;
}

/* ---- tests ---------------------------------------------------------------------------------- */

static void a_killed_node_is_started_again_as_somebody_new(void **state)
{
    (void)state;
    assert_int_equal(status_of(run(killed_twice)), 0);
    assert_int_equal(scene->starts, 3);
    assert_memory_not_equal(scene->incarnations[0], scene->incarnations[1], 16);
    assert_memory_not_equal(scene->incarnations[1], scene->incarnations[2], 16);
    assert_true(scene->new_guardian[0]);
    assert_false(scene->new_guardian[1] || scene->new_guardian[2]);
}

static void a_node_that_cannot_start_is_not_tried_again(void **state)
{
    (void)state;
    assert_int_equal(status_of(run(rejects)), 2);
    assert_int_equal(scene->starts, 1);
}

static void a_node_whose_disk_failed_is_not_started_again(void **state)
{
    (void)state;
    assert_int_equal(status_of(run(loses_its_disk)), GUARDIAN_EXIT_STORAGE);
    assert_int_equal(scene->starts, 1);
}

static void a_node_that_was_ready_and_fails_is_started_again(void **state)
{
    (void)state;
    assert_int_equal(status_of(run(ready_then_fails_once)), 0);
    assert_int_equal(scene->starts, 2);
}

static void a_node_that_says_it_has_no_future_takes_its_guardian_with_it(void **state)
{
    (void)state;
    assert_int_equal(status_of(run(ready_then_has_no_future)), 1);
    assert_int_equal(scene->starts, 1);
}

static void a_guardian_that_is_to_wait_starts_the_node_when_it_is_told_to(void **state)
{
    (void)state;
    pid_t guardian = run(killed_once_and_not_to_be_restarted);
    EVENTUALLY(scene->node != 0);
    EVENTUALLY(state_of(scene->node) == 'X'); /* reaped */
    nanosleep(&(struct timespec){.tv_nsec = 20 * BACKOFF_MIN_US * 1000L}, NULL);
    assert_int_equal(scene->starts, 1);
    kill(guardian, SIGHUP);
    assert_int_equal(status_of(guardian), 0);
    assert_int_equal(scene->starts, 2);
}

static void what_a_dead_node_left_is_gone_before_it_starts_again(void **state)
{
    (void)state;
    assert_int_equal(status_of(run(dies_with_a_family)), 0);
    assert_int_equal(scene->starts, 2);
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

/* To free it takes time, in which nobody could be elected in its place. */
static void the_death_of_a_node_is_known_before_its_memory_is_free(void **state)
{
    (void)state;
#ifdef MEMORY_HOLDER_DISABLED
    print_message("skipped: sanitizers do not support the CLONE_VM process\n");
    skip();
#endif
    pid_t guardian = run(killed_once_with_much_memory);
    EVENTUALLY(scene->starts == 1);
    kill(guardian, SIGSTOP);
    kill(scene->node, SIGKILL);
    EVENTUALLY(state_of(scene->node) == 'Z');
    assert_true(resident_bytes(scene->heir) >= LARGE_BYTES);
    kill(guardian, SIGCONT);
    assert_int_equal(status_of(guardian), 0);
    assert_int_equal(scene->starts, 2);
}

static void who_kills_the_heir_kills_the_node(void **state)
{
    (void)state;
#ifdef MEMORY_HOLDER_DISABLED
    print_message("skipped: sanitizers do not support the CLONE_VM process\n");
    skip();
#endif
    pid_t guardian = run(killed_once_with_much_memory);
    EVENTUALLY(scene->starts == 1);
    assert_int_not_equal(scene->heir, 0);
    kill(scene->heir, SIGKILL);
    assert_int_equal(status_of(guardian), 0);
    assert_int_equal(scene->starts, 2);
}

static void no_core_files_are_for_the_node_not_for_its_programs(void **state)
{
    (void)state;
    enum { BLOCK = 512 };
    pid_t parent = fork();
    if (parent == 0) {
        /* Sanitizers would set a limit of their own. */
        setenv("ASAN_OPTIONS", "disable_coredump=0", 1);
        setenv("TSAN_OPTIONS", "disable_coredump=0", 1);
        const struct rlimit given = {.rlim_cur = 8 * BLOCK, .rlim_max = 16 * BLOCK};
        _exit(setrlimit(RLIMIT_CORE, &given) == 0 ? status_of(run(limits_its_core_files)) : 3);
    }
    assert_int_equal(status_of(parent), 0);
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

/* It comes to the node, which can do nothing about it. */
static void what_a_killed_supervisor_leaves_ends_while_the_node_is_stopped(void **state)
{
    (void)state;
    pid_t guardian = run(stops_with_a_family);
    EVENTUALLY(scene->grandchild != 0 && state_of(scene->node) == 'T');
    assert_false(is_dead(scene->grandchild));
    kill(parent_of(scene->child), SIGKILL);
    EVENTUALLY(is_dead(scene->child) && is_dead(scene->grandchild));
    assert_int_equal(state_of(scene->node), 'T');
    kill(scene->node, SIGCONT);
    assert_int_equal(status_of(guardian), 0);
}

static void a_node_does_not_outlive_its_guardian(void **state)
{
    (void)state;
    pid_t guardian = run(waits_for_term);
    EVENTUALLY(scene->node != 0);
    kill(guardian, SIGKILL);
    assert_int_equal(waitpid(guardian, NULL, 0), guardian);
    EVENTUALLY(is_dead(scene->node));
}

static void the_first_term_is_a_planned_stop(void **state)
{
    (void)state;
    pid_t guardian = run(waits_for_term);
    EVENTUALLY(scene->node != 0);
    kill(guardian, SIGTERM);
    assert_int_equal(status_of(guardian), 0);
    assert_int_equal(scene->starts, 1);
}

static void the_second_term_ends_at_once(void **state)
{
    (void)state;
    pid_t guardian = run(ignores_term);
    EVENTUALLY(scene->node != 0);
    uint64_t until_us = now_us() + DEADLINE_MS * UINT64_C(1000);
    int status;
    while (waitpid(guardian, &status, WNOHANG) == 0) { /* signals of one kind may be merged */
        assert_true(now_us() < until_us);
        kill(guardian, SIGTERM);
        nanosleep(&(struct timespec){.tv_nsec = 1000000}, NULL);
    }
    assert_true(WIFEXITED(status));
    assert_int_equal(WEXITSTATUS(status), 1);
    assert_true(is_dead(scene->node));
}

int main(void)
{
#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)
    const struct CMUnitTest tests[] = {
        TEST(a_killed_node_is_started_again_as_somebody_new),
        TEST(a_node_that_cannot_start_is_not_tried_again),
        TEST(a_node_whose_disk_failed_is_not_started_again),
        TEST(a_node_that_was_ready_and_fails_is_started_again),
        TEST(a_node_that_says_it_has_no_future_takes_its_guardian_with_it),
        TEST(a_guardian_that_is_to_wait_starts_the_node_when_it_is_told_to),
        TEST(what_a_dead_node_left_is_gone_before_it_starts_again),
        TEST(the_death_of_a_node_is_known_before_its_memory_is_free),
        TEST(who_kills_the_heir_kills_the_node),
        TEST(no_core_files_are_for_the_node_not_for_its_programs),
        TEST(what_a_killed_supervisor_leaves_ends_while_the_node_is_stopped),
        TEST(a_node_does_not_outlive_its_guardian),
        TEST(the_first_term_is_a_planned_stop),
        TEST(the_second_term_ends_at_once),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
