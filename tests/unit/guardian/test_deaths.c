/* Which deaths count as those of the entry that the node was applying: real processes. */
#include "guardian/crashes.h"

#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include <cmocka.h>

#include "guardian/guardian.h"

enum { ENTRY = 4711 };

/* What the test, the guardian and its node all see. */
struct scene {
    char data_dir[64];
    _Atomic int starts;
    struct guardian_crashes deaths[8]; /* as each start of the node found them */
};

static struct scene *scene;

static int set_up(void **state)
{
    (void)state;
    scene = mmap(NULL, sizeof *scene, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    strcpy(scene->data_dir, "/tmp/mk-deaths-XXXXXX");
    return scene == MAP_FAILED || mkdtemp(scene->data_dir) == NULL;
}

static int tear_down(void **state)
{
    (void)state;
    char path[128];
    snprintf(path, sizeof path, "%s/" CRASHES_FILE, scene->data_dir);
    unlink(path);
    rmdir(scene->data_dir);
    munmap(scene, sizeof *scene);
    return 0;
}

static void use_processor(uint64_t for_us)
{
    struct timespec t;
    do {
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
    } while ((uint64_t)t.tv_sec * 1000000 + (uint64_t)t.tv_nsec / 1000 < for_us);
}

/* Runs a guardian whose node dies in the entry as `die` does, `times` times, and then stops as
 * planned. */
static void (*die)(void);
static int first, times;

static int node(void *ctx, const struct guardian_host *host)
{
    (void)ctx;
    int start = scene->starts++;
    scene->deaths[start] = host->page->crashes;
    if (start - first == times) {
        return EXIT_SUCCESS;
    }
    atomic_store(&host->page->ready, true); /* else the guardian gives it up */
    guardian_wake(host->wake_fd);
    usleep(20000);
    atomic_store(&host->page->work_start_cpu_us, 0);
    atomic_store(&host->page->work, ENTRY);
    die();
    return EXIT_FAILURE;
}

static void run(void (*how)(void), int count)
{
    die = how;
    first = scene->starts;
    times = count;
    pid_t pid = fork();
    if (pid == 0) {
        const struct guardian_options options = {
            .data_dir = scene->data_dir, .node = node, .work_cpu_max_us = 300000};
        _exit(guardian_run(&options));
    }
    int status;
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_true(WIFEXITED(status));
    assert_int_equal(WEXITSTATUS(status), EXIT_SUCCESS);
}

static void leave(void)
{
}

static void be_killed(void)
{
    kill(getpid(), SIGKILL);
}

/* As the kernel picks who allocates. */
static void be_killed_at_work(void)
{
    use_processor(CRASHES_OOM_CPU_US + 50000);
    kill(getpid(), SIGKILL);
}

static void hang(void)
{
    use_processor(UINT64_MAX);
}

static void sleep_and_be_killed(void)
{
    usleep(1500000);
    kill(getpid(), SIGKILL);
}

static void assert_counted(int start, uint32_t count)
{
    assert_int_equal(scene->deaths[start].times, count);
    assert_int_equal(scene->deaths[start].entry, count > 0 ? ENTRY : 0);
}

static void crashes_exits_and_kills_for_memory_count(void **state)
{
    (void)state;
    void (*const ways[])(void) = {abort, leave, be_killed_at_work};
    for (int i = 0; i < 3; i++) {
        run(ways[i], 1);
        assert_counted(2 * i + 1, (uint32_t)i + 1);
    }
}

static void a_hang_is_ended_and_counts(void **state)
{
    (void)state;
    run(hang, 1);
    assert_counted(1, 1);
}

static void a_kill_from_outside_or_a_pause_is_none_of_its_deaths(void **state)
{
    (void)state;
    run(be_killed, 1);
    assert_counted(1, 0);
    run(sleep_and_be_killed, 1);
    assert_counted(3, 0);
}

static void the_count_outlives_the_guardian(void **state)
{
    (void)state;
    run(abort, 2);
    assert_counted(2, 2);
    run(abort, 1);
    assert_counted(3, 2);
    assert_counted(4, 3);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(crashes_exits_and_kills_for_memory_count, set_up,
                                        tear_down),
        cmocka_unit_test_setup_teardown(a_hang_is_ended_and_counts, set_up, tear_down),
        cmocka_unit_test_setup_teardown(a_kill_from_outside_or_a_pause_is_none_of_its_deaths,
                                        set_up, tear_down),
        cmocka_unit_test_setup_teardown(the_count_outlives_the_guardian, set_up, tear_down),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
