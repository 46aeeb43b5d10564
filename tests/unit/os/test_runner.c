/* Tests a runner on a temporary socket, without systemd. Tests that need a cgroup are skipped if
 * this process cannot create one. */
#include "os/process/runner.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <setjmp.h>
#include <signal.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include <cmocka.h>

#include "os/loop.h"
#include "os/process/cgroup.h"
#include "os/process/packet.h"
#include "os/process/proc.h"
#include "os/process/runner_protocol.h"
#include "os/process/runner_status.h"
#include "os/process/scopes.h"
#include "os/process/spawn.h"

enum { TIMEOUT_MS = 30000, CLEANUP_US = 20000000 };

static struct fixture {
    char dir[32], cgroup[32];
    struct sockaddr_un address;
    struct runner_options options;
    int unit_fd, scopes_fd;
    pid_t runner;
    struct supervisors all;
} f;

static uint64_t now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

/* The runner is started as an orphan, because an owner kills its unknown children. */
static void start_runner(uid_t client)
{
    f.options.client = client;
    int fds[2];
    assert_int_equal(pipe(fds), 0);
    prctl(PR_SET_CHILD_SUBREAPER, 0);
    pid_t parent = fork();
    if (parent == 0) {
        pid_t pid = fork();
        if (pid == 0) {
            setenv("ORIGIN", "runner", 1);
            unsetenv("SECRET");
            alarm(2 * TIMEOUT_MS / 1000);
            _exit(runner_run(&f.options, NULL) != ERR_OK);
        }
        _exit(write(fds[1], &pid, sizeof pid) != sizeof pid);
    }
    assert_int_equal(read(fds[0], &f.runner, sizeof f.runner), sizeof f.runner);
    assert_int_equal(waitpid(parent, NULL, 0), parent);
    close(fds[0]);
    close(fds[1]);
}

static int setup(void **state)
{
    (void)state;
    f = (struct fixture){
        .dir = "/tmp/mk-runner-XXXXXX", .address = {.sun_family = AF_UNIX}, .scopes_fd = -1};
    assert_non_null(mkdtemp(f.dir));
    snprintf(f.address.sun_path, sizeof f.address.sun_path, "%s/socket", f.dir);
    snprintf(f.cgroup, sizeof f.cgroup, "%s", strrchr(f.dir, '/') + 1);
    f.unit_fd = cgroup_open_unit();
    f.options = (struct runner_options){
        .listener_fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0),
        .records_fd = open(f.dir, O_RDONLY | O_DIRECTORY | O_CLOEXEC),
        .cgroup_fd = f.unit_fd >= 0 ? cgroup_create(f.unit_fd, f.cgroup) : -1};
    assert_int_equal(bind(f.options.listener_fd, (struct sockaddr *)&f.address, sizeof f.address),
                     0);
    return listen(f.options.listener_fd, 8);
}

static int teardown(void **state)
{
    (void)state;
    if (f.runner > 0) {
        kill(f.runner, SIGKILL);
    }
    while (!LIST_EMPTY(&f.all)) {
        supervisor_free(LIST_FIRST(&f.all));
    }
    while (f.options.cgroup_fd >= 0 && !cgroup_destroy(f.unit_fd, f.cgroup)) {
        poll(NULL, 0, 1);
    }
    unlinkat(f.options.records_fd, "socket", 0);
    unlinkat(f.options.records_fd, "log", 0);
    runner_status_set(f.options.records_fd, RUNNER_READY, false);
    const int fds[] = {f.options.listener_fd, f.options.records_fd, f.options.cgroup_fd, f.unit_fd,
                       f.scopes_fd};
    for (size_t i = 0; i < sizeof fds / sizeof fds[0]; i++) {
        close(fds[i]);
    }
    return rmdir(f.dir); /* This fails if a record was left behind. */
}

static void require_cgroup(void)
{
    if (f.options.cgroup_fd < 0) {
        print_message("skipped: requires a writable cgroup v2 hierarchy\n");
        skip();
    }
}

static void wait_readable(int fd)
{
    assert_int_equal(poll(&(struct pollfd){.fd = fd, .events = POLLIN}, 1, TIMEOUT_MS), 1);
}

static struct supervisor_event next_event(const struct spawned *p)
{
    struct supervisor_event event;
    do {
        wait_readable(supervisor_fd(p->supervisor));
    } while (!supervisor_read(p->supervisor, &event));
    return event;
}

static struct spawned launch(const char *script, struct process_spec spec)
{
    const char *const argv[] = {"sh", "-c", script, NULL}, *const env[] = {"ADDED=yes", NULL};
    spec.argv = argv;
    spec.env = env;
    spec.cwd = f.dir;
    spec.read[PROCESS_STDOUT] = true;
    spec.lease_until_us = UINT64_MAX;
    struct spawned p;
    const struct cleanup_markers no_markers = {0};
    assert_int_equal(
        spawn(&f.all, &spec, f.address.sun_path, -1, &no_markers, &f.scopes_fd, &p, NULL), ERR_OK);
    return p;
}

static pid_t expect_start(const struct spawned *p)
{
    struct supervisor_event event = next_event(p);
    assert_int_equal(event.kind, SUPERVISOR_STARTED);
    return event.pid;
}

static void expect_exit(const struct spawned *p, int status)
{
    struct supervisor_event event = next_event(p);
    assert_int_equal(event.kind, SUPERVISOR_EXITED);
    assert_int_equal(event.status, status);
}

static void expect_text(int fd, const char *expected)
{
    char text[64] = "";
    wait_readable(fd);
    assert_true(read(fd, text, sizeof text - 1) >= 0);
    assert_string_equal(text, expected);
}

static void expect_log(const char *expected)
{
    int fd = openat(f.options.records_fd, "log", O_RDONLY | O_CLOEXEC);
    expect_text(fd, expected);
    close(fd);
}

static struct spawned defer(const char *script, uint32_t position)
{
    struct spawned p = launch(
        script, (struct process_spec){.hold_until_us = now_us() + CLEANUP_US,
                                      .scopes = {.count = 1, .ids = {1}},
                                      .cleanup = {.timeout_us = CLEANUP_US, .position = position}});
    expect_start(&p);
    return p;
}

static void program_gets_pipes_signals_and_the_runners_environment(void **state)
{
    (void)state;
    setenv("SECRET", "node", 1);
    start_runner(getuid());
    struct spawned p =
        launch("trap 'exit 3' USR1; read x; echo $x $ORIGIN $ADDED $SECRET; exec >&-;"
               "while :; do sleep 0.01; done",
               (struct process_spec){.input = true, .signals_main_only = true});
    expect_start(&p);
    assert_int_equal(write(p.input, "in\n", 3), 3);
    expect_text(p.output[PROCESS_STDOUT], "in runner yes\n");
    expect_text(p.output[PROCESS_STDOUT], "");
    supervisor_signal(p.supervisor, SIGUSR1);
    expect_exit(&p, W_EXITCODE(3, 0));
    assert_false(supervisor_has_survivors(p.supervisor));
}

static void expect_input_failure(const char *path, int errnum)
{
    struct spawned p = launch("true", (struct process_spec){.input_path = path});
    const struct supervisor_event event = next_event(&p);
    assert_int_equal(event.kind, SUPERVISOR_FAILED);
    assert_true(event.input);
    assert_int_equal(event.errnum, errnum);
}

static void input_is_the_file_itself_and_never_a_link_or_a_pipe(void **state)
{
    (void)state;
    start_runner(getuid());
    char path[64];
    snprintf(path, sizeof path, "%s/log", f.dir);
    expect_input_failure(path, ENOENT);
    assert_int_equal(symlink("/etc/passwd", path), 0);
    expect_input_failure(path, 0);
    assert_int_equal(unlink(path), 0);
    assert_int_equal(mkfifo(path, 0600), 0);
    expect_input_failure(path, 0);
    assert_int_equal(unlink(path), 0);

    int fd = creat(path, 0600);
    assert_int_equal(write(fd, "data", 4), 4);
    close(fd);
    struct spawned p =
        launch("test -f /dev/stdin && cat", (struct process_spec){.input_path = path});
    expect_start(&p);
    expect_text(p.output[PROCESS_STDOUT], "data");
    expect_exit(&p, 0);
}

static void nice_value_reaches_the_program_but_not_its_environment(void **state)
{
    (void)state;
    start_runner(getuid());
    char expected[32];
    int own = getpriority(PRIO_PROCESS, 0);
    snprintf(expected, sizeof expected, "%d yes\n", own < PROCESS_NICE_MAX ? own + 1 : own);
    struct spawned p =
        launch("echo $(nice) $ADDED $MOONKEEPER_NICE", (struct process_spec){.nice = 1});
    expect_start(&p);
    expect_text(p.output[PROCESS_STDOUT], expected);
    expect_exit(&p, 0);
}

static void other_users_are_refused(void **state)
{
    (void)state;
    start_runner(getuid() + 1);
    struct spawned p = launch("echo >log", (struct process_spec){0});
    struct supervisor_event event = next_event(&p);
    assert_int_equal(event.kind, SUPERVISOR_FAILED);
    assert_int_equal(event.errnum, EACCES);
    assert_true(event.runner);
}

/* Sends a request by hand and returns the errnum of the runner's first event. */
static int send_request(struct bytes request, const struct packet_fds *fds)
{
    uint8_t data[RUNNER_MESSAGE_BYTES_MAX];
    struct packet_fds received;
    int fd = socket(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0);
    assert_int_equal(connect(fd, (struct sockaddr *)&f.address, sizeof f.address), 0);
    assert_true(packet_send(fd, request, fds));
    ssize_t got = 0;
    for (int i = 0; i < 2; i++) { /* The greeting comes first. */
        wait_readable(fd);
        got = packet_receive(fd, data, sizeof data, &received);
        packet_fds_close(&received);
    }
    close(fd);
    struct supervisor_event event;
    assert_true(got > 0);
    assert_int_equal(runner_event_decode(bytes_of(data, (size_t)got), &event), ERR_OK);
    return event.errnum;
}

static void invalid_requests_and_descriptors_are_rejected(void **state)
{
    (void)state;
    start_runner(getuid());
    const char *const argv[] = {"true", NULL}, *const env[] = {NULL};
    struct buffer valid = {0};
    runner_request_encode(
        &(struct supervisor_spec){.argv = argv, .environment = env, .deadline_us = UINT64_MAX},
        &valid);
    struct bytes request = buffer_bytes(&valid);
    int null = open("/dev/null", O_RDWR | O_CLOEXEC), dir = f.options.records_fd;
    const struct packet_fds stdio = {3, {null, null, null}};
    assert_int_equal(send_request(bytes_of(valid.data, valid.size - 1), &stdio), EPROTO);
    assert_int_equal(send_request(request, NULL), EPROTO);
    assert_int_equal(send_request(request, &(struct packet_fds){3, {null, dir, null}}), EPROTO);
    assert_int_equal(send_request(request, &(struct packet_fds){4, {null, null, null, null}}),
                     EPROTO);
    assert_int_equal(send_request(request, &stdio), 0);
    buffer_close(&valid);
    close(null);
}

static void stop_process(void *ctx, pid_t pid)
{
    (void)ctx;
    kill(pid, SIGSTOP);
}

static void deadline_holds_while_all_processes_are_stopped(void **state)
{
    (void)state;
    start_runner(getuid());
    struct spawned p =
        launch("exec sleep 100", (struct process_spec){.hold_until_us = now_us() + CLEANUP_US});
    pid_t pid = expect_start(&p);
    uint64_t deadline_us = now_us() + 200000;
    supervisor_set_deadline(p.supervisor, deadline_us);
    stop_process(NULL, supervisor_pid(p.supervisor));
    stop_process(NULL, f.runner);
    process_each_descendant(f.runner, stop_process, NULL);
    expect_exit(&p, SIGKILL);
    assert_in_range(now_us(), deadline_us, deadline_us + CLEANUP_US / 2);
    assert_int_not_equal(kill(pid, 0), 0);
}

static int is_job(const struct dirent *entry)
{
    return strncmp(entry->d_name, "job-", 4) == 0;
}

/* A process outside the supervisor's tree stands in for one that the supervisor may not signal. */
static void every_process_in_the_cgroup_is_killed(void **state)
{
    (void)state;
    require_cgroup();
    start_runner(getuid());
    struct spawned p = launch("exec sleep 100", (struct process_spec){0});
    expect_start(&p);
    struct dirent **jobs;
    assert_int_equal(scandirat(f.options.cgroup_fd, ".", &jobs, is_job, NULL), 1);
    pid_t outsider = fork();
    if (outsider == 0) {
        _exit(cgroup_join(openat(f.options.cgroup_fd, jobs[0]->d_name, O_RDONLY)) ? raise(SIGSTOP)
                                                                                  : 1);
    }
    free(jobs[0]);
    free(jobs);
    int status;
    assert_int_equal(waitpid(outsider, &status, WUNTRACED), outsider);
    assert_true(WIFSTOPPED(status));
    supervisor_kill(p.supervisor);
    expect_exit(&p, SIGKILL);
    assert_int_equal(waitpid(outsider, &status, 0), outsider);
    assert_int_equal(status, SIGKILL);
}

static void sigterm_lets_a_cleanup_command_finish(void **state)
{
    (void)state;
    start_runner(getuid());
    struct spawned p = defer("kill $(cat log); sleep 0.05", 0);
    int fd = openat(f.options.records_fd, "log", O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    dprintf(fd, "%d", (int)f.runner);
    close(fd);
    supervisor_kill(p.supervisor);
    expect_exit(&p, 0);
}

static void other_accounts_cannot_reopen_the_scopes(void **state)
{
    (void)state;
    struct stat info;
    close(scopes_join(&f.scopes_fd, &(struct process_spec){.scopes = {.count = 1}}));
    assert_int_equal(fstat(f.scopes_fd, &info), 0);
    assert_int_equal(info.st_mode & 0777, S_IRUSR);
}

static void killed_proxy_leaves_survivors_until_the_cgroup_is_removed(void **state)
{
    (void)state;
    require_cgroup();
    start_runner(getuid());
    struct spawned p = launch("exec sleep 100", (struct process_spec){0});
    expect_start(&p);
    kill(f.runner, SIGKILL);
    kill(supervisor_pid(p.supervisor), SIGKILL);
    expect_exit(&p, SIGKILL);
    assert_true(supervisor_has_survivors(p.supervisor));
    while (supervisor_has_survivors(p.supervisor)) {
        assert_true(runner_recover(&f.options));
    }
}

static void loss_of_the_runner_does_not_count_as_an_exit(void **state)
{
    (void)state;
    require_cgroup();
    start_runner(getuid());
    struct spawned p = launch("exec sleep 100", (struct process_spec){0});
    expect_start(&p);
    kill(f.runner, SIGKILL);
    struct pollfd event = {.fd = supervisor_fd(p.supervisor), .events = POLLIN};
    assert_int_equal(poll(&event, 1, 100), 0);
    do {
        assert_true(runner_recover(&f.options));
    } while (poll(&event, 1, 10) == 0);
    expect_exit(&p, SIGKILL);
}

static void cleanup_commands_run_in_reverse_order_when_due(void **state)
{
    (void)state;
    start_runner(getuid());
    struct spawned first = defer("echo first >>log", 0), second = defer("echo second >>log", 1);
    supervisor_kill(first.supervisor);
    supervisor_kill(second.supervisor);
    expect_exit(&first, 0);
    expect_exit(&second, 0);
    expect_log("second\nfirst\n");
}

static void recovery_runs_the_cleanup_commands_of_a_killed_runner(void **state)
{
    (void)state;
    start_runner(getuid());
    struct spawned first = defer("echo first >>log", 0);
    defer("sleep 0.05; echo second >>log", 1);
    kill(f.runner, SIGKILL);
    expect_exit(&first, SIGPIPE);
    /* Without systemd, the runner's supervisors survive it and run the commands too. */
    expect_text(first.output[PROCESS_STDOUT], "");
    unlinkat(f.options.records_fd, "log", 0);
    assert_true(runner_recover(&f.options));
    expect_log("second\nfirst\n");
}

static void copies_of_a_cleanup_command_run_one_at_a_time(void **state)
{
    (void)state;
    start_runner(getuid());
    const char *script = "echo begin >>log; sleep 0.2; echo end >>log";
    struct spawned killed = defer(script, 0);
    kill(supervisor_pid(killed.supervisor), SIGKILL);
    expect_exit(&killed, SIGKILL);
    struct spawned replacement = defer(script, 0);
    supervisor_kill(replacement.supervisor);
    expect_exit(&replacement, 0);
    expect_log("begin\nend\nbegin\nend\n");
}

static void cgroups_of_an_earlier_runner_are_removed(void **state)
{
    (void)state;
    require_cgroup();
    close(cgroup_create(f.options.cgroup_fd, "job-1"));
    start_runner(getuid());
    struct spawned p = launch("true", (struct process_spec){0});
    expect_start(&p);
    expect_exit(&p, 0);
    assert_int_not_equal(faccessat(f.options.cgroup_fd, "job-1", F_OK, 0), 0);
}

static uint64_t runner_cpu_ms(void)
{
    clockid_t clock;
    struct timespec used;
    assert_int_equal(clock_getcpuclockid(f.runner, &clock), 0);
    assert_int_equal(clock_gettime(clock, &used), 0);
    return (uint64_t)used.tv_sec * 1000 + (uint64_t)used.tv_nsec / 1000000;
}

static void runner_without_free_descriptors_waits_and_recovers(void **state)
{
    (void)state;
    start_runner(getuid());
    struct spawned first = launch("true", (struct process_spec){0});
    expect_start(&first);
    expect_exit(&first, 0);
    struct rlimit normal;
    assert_int_equal(prlimit(f.runner, RLIMIT_NOFILE, NULL, &normal), 0);
    const struct rlimit low = {.rlim_cur = 3, .rlim_max = normal.rlim_max};
    assert_int_equal(prlimit(f.runner, RLIMIT_NOFILE, &low, NULL), 0);
    uint64_t before_ms = runner_cpu_ms();
    struct spawned second = launch("true", (struct process_spec){0});
    struct pollfd event = {.fd = supervisor_fd(second.supervisor), .events = POLLIN};
    assert_int_equal(poll(&event, 1, 300), 0);
    assert_in_range(runner_cpu_ms() - before_ms, 0, 50);
    assert_int_equal(prlimit(f.runner, RLIMIT_NOFILE, &normal, NULL), 0);
    expect_start(&second);
    expect_exit(&second, 0);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(program_gets_pipes_signals_and_the_runners_environment),
        TEST(input_is_the_file_itself_and_never_a_link_or_a_pipe),
        TEST(nice_value_reaches_the_program_but_not_its_environment),
        TEST(other_users_are_refused),
        TEST(invalid_requests_and_descriptors_are_rejected),
        TEST(deadline_holds_while_all_processes_are_stopped),
        TEST(every_process_in_the_cgroup_is_killed),
        TEST(sigterm_lets_a_cleanup_command_finish),
        TEST(other_accounts_cannot_reopen_the_scopes),
        TEST(killed_proxy_leaves_survivors_until_the_cgroup_is_removed),
        TEST(loss_of_the_runner_does_not_count_as_an_exit),
        TEST(cleanup_commands_run_in_reverse_order_when_due),
        TEST(recovery_runs_the_cleanup_commands_of_a_killed_runner),
        TEST(copies_of_a_cleanup_command_run_one_at_a_time),
        TEST(cgroups_of_an_earlier_runner_are_removed),
        TEST(runner_without_free_descriptors_waits_and_recovers),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
