/* One program under a supervisor: it is over when all that it has started is, at its deadline at
 * the latest, and with whoever holds it. Real processes. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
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

/* The next news of one of the two kinds. */
static struct supervisor_event await(struct supervisor *s, enum supervisor_event_kind kind,
                                     enum supervisor_event_kind or_kind)
{
    struct supervisor_event news;
    uint64_t until_us = now_us() + TIMEOUT_US;
    for (;;) {
        struct pollfd p = {.fd = supervisor_fd(s), .events = POLLIN};
        assert_true(now_us() < until_us);
        poll(&p, 1, 1000);
        while (supervisor_read(s, &news)) {
            if (news.kind == kind || news.kind == or_kind) {
                return news;
            }
        }
    }
}

static pid_t wait_begin(struct supervisor *s)
{
    return await(s, SUPERVISOR_STARTED, SUPERVISOR_STARTED).pid;
}

static struct supervisor_event wait_end(struct supervisor *s)
{
    return await(s, SUPERVISOR_EXITED, SUPERVISOR_FAILED);
}

/* A pipe whose writing end the program, and all that it starts, holds open: it is at its end when
 * the last of them is gone. Lines in it are process ids. */
struct life {
    int fds[2];
};

static struct life life_new(void)
{
    struct life life;
    assert_int_equal(pipe(life.fds), 0);
    return life;
}

static void life_began(struct life *life)
{
    char text[64];
    close(life->fds[1]);
    assert_true(read(life->fds[0], text, sizeof text) > 0);
}

/* How long it went on, in µs. */
static uint64_t life_ended(struct life *life)
{
    uint64_t from_us = now_us();
    char text[64];
    struct pollfd p = {.fd = life->fds[0], .events = POLLIN};
    do {
        if (poll(&p, 1, TIMEOUT_US / MS) == 0) {
            fail_msg("something goes on");
        }
    } while (read(life->fds[0], text, sizeof text) > 0);
    close(life->fds[0]);
    return now_us() - from_us;
}

/* It, a child of its, and one that has left its session, all writing into fd. */
static const char *family(const struct life *life)
{
    static char script[300];
    snprintf(script, sizeof script,
             "setsid sh -c 'echo 1 >&%d; sleep 100' & sleep 100 & sleep 100; true", life->fds[1]);
    return script;
}

static void the_code_of_the_program_is_passed_on(void **state)
{
    (void)state;
    struct supervisor *s = start("exit 5", UINT64_MAX);
    struct supervisor_event end = wait_end(s);
    assert_int_equal(end.kind, SUPERVISOR_EXITED);
    assert_false(end.expired);
    assert_int_equal(WEXITSTATUS(end.status), 5);
    supervisor_free(s);
}

static void the_environment_is_ours_with_what_was_added(void **state)
{
    (void)state;
    setenv("MOONKEEPER_FENCE", "1", 1);
    setenv("MOONKEEPER_ENDPOINTS", "x", 1);
    setenv("OTHER", "y", 1);
    struct supervisor *s =
        start("test \"$MOONKEEPER_FENCE.$MOONKEEPER_ENDPOINTS.$OTHER\" = 17..y", UINT64_MAX);
    assert_int_equal(wait_end(s).status, 0);
    supervisor_free(s);
}

static void a_program_that_is_not_there_is_told(void **state)
{
    (void)state;
    const char *const argv[] = {"no-such-program-here", NULL}, *const none[] = {NULL};
    const struct supervisor_spec spec = {
        .argv = argv, .environment = none, .deadline_us = UINT64_MAX, .lock_fd = -1};
    struct supervisor *s = NULL;
    struct errmsg errmsg;
    assert_int_equal(supervisor_start(&all, &spec, &s, &errmsg), ERR_OK);
    struct supervisor_event news = wait_end(s);
    assert_int_equal(news.kind, SUPERVISOR_FAILED);
    assert_int_equal(news.errnum, ENOENT);
    assert_int_equal(supervisor_failure(&news, argv[0], NULL, &errmsg), ERR_NOT_FOUND);
    supervisor_free(s);
}

static void nothing_begins_after_the_deadline(void **state)
{
    (void)state;
    struct life life = life_new();
    struct supervisor *s = start(family(&life), now_us());
    close(life.fds[1]);
    struct supervisor_event news = wait_end(s);
    assert_int_equal(news.kind, SUPERVISOR_FAILED);
    assert_int_equal(news.errnum, ETIME);
    char text[8];
    assert_int_equal(read(life.fds[0], text, sizeof text), 0);
    close(life.fds[0]);
    supervisor_free(s);
}

static void at_the_deadline_all_of_it_is_killed(void **state)
{
    (void)state;
    struct life life = life_new();
    struct supervisor *s = start(family(&life), UINT64_MAX);
    life_began(&life);
    uint64_t deadline_us = now_us() + 200 * MS;
    supervisor_set_deadline(s, deadline_us);
    struct supervisor_event end = wait_end(s);
    assert_true(end.expired);
    assert_true(now_us() >= deadline_us);
    assert_int_equal(WTERMSIG(end.status), SIGKILL);
    life_ended(&life);
    supervisor_free(s);
}

/* The first child of a process that has held one program: its supervisor. */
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

/* Right after a sleep of the machine that went past it, too: the clock of its timer goes on. */
static void the_deadline_counts_time_asleep(void **state)
{
    (void)state;
    char path[64], text[512] = "", clock[32];
    struct supervisor *s = start("exec sleep 100", now_us() + 1000 * (uint64_t)SECOND_US);
    snprintf(path, sizeof path, "/proc/%d/timers", (int)parent_of(wait_begin(s)));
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

static void a_deadline_can_be_moved_both_ways(void **state)
{
    (void)state;
    struct supervisor *s = start("exec sleep 100", UINT64_MAX);
    wait_begin(s);
    supervisor_set_deadline(s, now_us() + 300 * MS);
    uint64_t later_us = now_us() + TIMEOUT_US;
    supervisor_set_deadline(s, later_us);
    struct pollfd p = {.fd = supervisor_fd(s), .events = POLLIN};
    assert_int_equal(poll(&p, 1, 500), 0);
    supervisor_set_deadline(s, now_us());
    assert_true(wait_end(s).expired);
    assert_true(now_us() < later_us);
    supervisor_free(s);
}

static void signals_are_passed_on(void **state)
{
    (void)state;
    struct life life = life_new();
    char script[100];
    snprintf(script, sizeof script, "trap 'exit 9' USR1; echo 1 >&%d; while :; do sleep 0.01; done",
             life.fds[1]);
    struct supervisor *s = start(script, UINT64_MAX);
    life_began(&life);
    supervisor_signal(s, SIGUSR1);
    assert_int_equal(WEXITSTATUS(wait_end(s).status), 9);
    supervisor_free(s);
    close(life.fds[0]);
}

/* As daemons do: no parent, a session of its own, another environment. It does this at SIGTERM. */
static struct supervisor *start_daemon(const struct life *life, const char *at_term,
                                       uint64_t stop_us)
{
    char script[400];
    snprintf(script, sizeof script,
             "trap 'exit 3' USR1; (env -i PATH=\"$PATH\" setsid sh -c '"
             "trap \"%s\" TERM; echo 1 >&%d; while :; do sleep 0.01; done' &); "
             "while :; do sleep 0.01; done",
             at_term, life->fds[1]);
    return start_with(script, UINT64_MAX, stop_us);
}

static void what_a_program_leaves_behind_is_asked_to_stop(void **state)
{
    (void)state;
    struct life life = life_new();
    char at_term[64], text[64];
    snprintf(at_term, sizeof at_term, "sleep 0.1; echo stopped >&%d; exit", life.fds[1]);
    struct supervisor *s = start_daemon(&life, at_term, TIMEOUT_US);
    life_began(&life);
    supervisor_signal(s, SIGUSR1);
    assert_int_equal(WEXITSTATUS(wait_end(s).status), 3);
    ssize_t size = read(life.fds[0], text, sizeof text);
    assert_int_equal(size, strlen("stopped\n"));
    assert_int_equal(life_ended(&life) / SECOND_US, 0);
    supervisor_free(s);
}

static void what_does_not_stop_is_killed(void **state)
{
    (void)state;
    struct life life = life_new();
    struct supervisor *s = start_daemon(&life, "", 200 * MS);
    life_began(&life);
    uint64_t from_us = now_us();
    supervisor_signal(s, SIGUSR1);
    assert_int_equal(WEXITSTATUS(wait_end(s).status), 3);
    assert_true(now_us() >= from_us + 200 * MS);
    life_ended(&life);
    supervisor_free(s);
}

/* While it is looked for, it goes on giving birth, in sessions of their own, to what loses its
 * parent at once and becomes other programs. */
static void who_forks_all_the_time_does_not_get_away(void **state)
{
    (void)state;
    struct life life = life_new();
    char script[300];
    snprintf(script, sizeof script,
             "setsid sh -c 'while :; do setsid sh -c \"setsid sleep 100 & exec sleep 0.003\" & "
             "echo 1 >&%d; done' & sleep 0.3; exit 4",
             life.fds[1]);
    struct supervisor *s = start_with(script, UINT64_MAX, 0);
    life_began(&life);
    assert_int_equal(WEXITSTATUS(wait_end(s).status), 4);
    assert_true(life_ended(&life) < SECOND_US);
    supervisor_free(s);
}

/* A process that holds a supervisor, does this to itself, and waits. The program may live for so
 * long from its beginning. */
static pid_t start_holder(struct life *life, const char *script, uint64_t lives_us,
                          int signal_number)
{
    pid_t holder = fork();
    assert_true(holder >= 0);
    if (holder == 0) {
        struct supervisor *s = start(script, UINT64_MAX);
        close(life->fds[1]);
        wait_begin(s);
        supervisor_set_deadline(s, lives_us == UINT64_MAX ? UINT64_MAX : now_us() + lives_us);
        raise(signal_number);
        for (;;) {
            pause();
        }
    }
    life_began(life);
    return holder;
}

/* And its supervisor, which may be left to us. */
static void end_holder(pid_t holder)
{
    uint64_t until_us = now_us() + TIMEOUT_US;
    pid_t ended;
    kill(holder, SIGKILL);
    while ((ended = waitpid(-1, NULL, WNOHANG)) >= 0) {
        assert_true(ended > 0 || now_us() < until_us);
        usleep(ended > 0 ? 0 : 1000);
    }
}

static void a_stopped_holder_does_not_prolong_it(void **state)
{
    (void)state;
    struct life life = life_new();
    uint64_t from_us = now_us();
    pid_t holder = start_holder(&life, family(&life), 300 * MS, SIGSTOP);
    life_ended(&life);
    assert_true(now_us() >= from_us + 300 * MS);
    end_holder(holder);
}

/* Where no shell with job control looks after the group that the holder is in. */
static void nobody_in_its_group_is_hung_up_when_a_stopped_holder_loses_its_program(void **state)
{
    (void)state;
    pid_t alone = fork();
    assert_true(alone >= 0);
    if (alone == 0) {
        setsid();
        a_stopped_holder_does_not_prolong_it(NULL);
        _exit(0);
    }
    int status;
    assert_int_equal(waitpid(alone, &status, 0), alone);
    assert_true(WIFEXITED(status));
    assert_int_equal(WEXITSTATUS(status), 0);
}

static void it_dies_with_its_holder(void **state)
{
    (void)state;
    struct life life = life_new();
    pid_t holder = start_holder(&life, family(&life), UINT64_MAX, SIGCONT);
    kill(holder, SIGKILL);
    life_ended(&life);
    end_holder(holder);
}

static void a_stopped_supervisor_goes_on_at_the_deadline(void **state)
{
    (void)state;
    struct life life = life_new();
    struct supervisor *s = start(family(&life), now_us() + TIMEOUT_US / 2);
    pid_t program = wait_begin(s);
    life_began(&life);
    supervisor_set_deadline(s, now_us() + 300 * MS);
    kill(parent_of(program), SIGSTOP);
    assert_true(wait_end(s).expired);
    life_ended(&life);
    supervisor_free(s);
}

static void a_stopped_supervisor_goes_on_when_its_holder_dies(void **state)
{
    (void)state;
    struct life life = life_new();
    pid_t holder = start_holder(&life, family(&life), UINT64_MAX, SIGCONT);
    kill(child_of(holder), SIGSTOP);
    kill(holder, SIGKILL);
    life_ended(&life);
    end_holder(holder);
}

static void what_a_killed_supervisor_leaves_is_killed_by_its_holder(void **state)
{
    (void)state;
    struct supervisor *other = start("exec sleep 100", UINT64_MAX);
    wait_begin(other);
    struct life life = life_new();
    struct supervisor *s = start(family(&life), UINT64_MAX);
    pid_t program = wait_begin(s);
    life_began(&life);
    kill(parent_of(program), SIGKILL);
    assert_int_equal(WTERMSIG(wait_end(s).status), SIGKILL);
    assert_true(life_ended(&life) < SECOND_US);
    supervisor_free(s);
    struct supervisor_event news;
    assert_false(supervisor_read(other, &news)); /* it goes on */
    supervisor_free(other);
}

static void the_program_dies_with_its_supervisor_while_the_holder_is_stopped(void **state)
{
    (void)state;
    struct life life = life_new();
    char script[64];
    snprintf(script, sizeof script, "echo 1 >&%d; exec sleep 100", life.fds[1]);
    pid_t holder = start_holder(&life, script, UINT64_MAX, SIGSTOP);
    pid_t second = child_of(holder), supervisor = child_of(second);
    char inherited[64], target[64];
    snprintf(inherited, sizeof inherited, "/proc/%d/fd/%d", (int)second, life.fds[1]);
    while (readlink(inherited, target, sizeof target) > 0) { /* it closes that in a moment */
        usleep(1000);
    }
    kill(second, SIGSTOP); /* nobody else is left to end it */
    kill(supervisor, SIGKILL);
    life_ended(&life);
    kill(second, SIGCONT);
    end_holder(holder);
}

static void who_gives_it_up_ends_it(void **state)
{
    (void)state;
    struct life life = life_new();
    struct supervisor *s = start(family(&life), UINT64_MAX);
    life_began(&life);
    supervisor_kill(s);
    assert_int_equal(WTERMSIG(wait_end(s).status), SIGKILL);
    life_ended(&life);
    supervisor_free(s);
}

/* The first one leaves a process, whose id it writes into a file. */
static void a_service_begins_again_beside_what_it_has_left(void **state)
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
    pid_t first = wait_begin(s);
    assert_int_not_equal(wait_begin(s), first);
    assert_true(read(fd, text, sizeof text - 1) > 0);
    pid_t left = (pid_t)strtol(text, NULL, 10);
    assert_int_equal(kill(left, 0), 0);
    supervisor_signal(s, SIGTERM); /* ends both: it was asked to */
    struct supervisor_event end = wait_end(s);
    assert_int_equal(WTERMSIG(end.status), SIGTERM);
    assert_int_equal(kill(left, 0), -1);
    supervisor_free(s);
    close(fd);
    unlink(path);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_code_of_the_program_is_passed_on),
        cmocka_unit_test(the_environment_is_ours_with_what_was_added),
        cmocka_unit_test(a_program_that_is_not_there_is_told),
        cmocka_unit_test(nothing_begins_after_the_deadline),
        cmocka_unit_test(at_the_deadline_all_of_it_is_killed),
        cmocka_unit_test(the_deadline_counts_time_asleep),
        cmocka_unit_test(a_deadline_can_be_moved_both_ways),
        cmocka_unit_test(signals_are_passed_on),
        cmocka_unit_test(what_a_program_leaves_behind_is_asked_to_stop),
        cmocka_unit_test(what_does_not_stop_is_killed),
        cmocka_unit_test(who_forks_all_the_time_does_not_get_away),
        cmocka_unit_test(a_stopped_holder_does_not_prolong_it),
        cmocka_unit_test(nobody_in_its_group_is_hung_up_when_a_stopped_holder_loses_its_program),
        cmocka_unit_test(it_dies_with_its_holder),
        cmocka_unit_test(a_stopped_supervisor_goes_on_at_the_deadline),
        cmocka_unit_test(a_stopped_supervisor_goes_on_when_its_holder_dies),
        cmocka_unit_test(what_a_killed_supervisor_leaves_is_killed_by_its_holder),
        cmocka_unit_test(the_program_dies_with_its_supervisor_while_the_holder_is_stopped),
        cmocka_unit_test(who_gives_it_up_ends_it),
        cmocka_unit_test(a_service_begins_again_beside_what_it_has_left),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
