/* moonkeeper runner: the program behind moonkeeper-runner@.service. */
#include <fcntl.h>
#include <pwd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "cli/cli.h"
#include "guardian/notify.h"
#include "os/process/cgroup.h"
#include "os/process/runner.h"
#include "os/rlimits.h"

enum { LISTENER_FD = 3 }; /* see sd_listen_fds(3) */

/* Returns true if systemd has passed exactly one socket to this process. */
static bool has_listener(void)
{
    const char *pid = getenv("LISTEN_PID"), *count = getenv("LISTEN_FDS");
    return pid != NULL && count != NULL && strtol(pid, NULL, 10) == getpid() &&
           strcmp(count, "1") == 0;
}

/* Removes the variables that describe the runner's unit, because programs would inherit them. */
static void clean_environment(void)
{
    static const char *const names[] = {"LISTEN_PID",     "LISTEN_FDS",       "LISTEN_FDNAMES",
                                        "WATCHDOG_PID",   "WATCHDOG_USEC",    "RUNTIME_DIRECTORY",
                                        "JOURNAL_STREAM", "SYSTEMD_EXEC_PID", "SERVICE_RESULT",
                                        "EXIT_CODE",      "EXIT_STATUS"};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        unsetenv(names[i]);
    }
}

/* client is the name of the account whose node may use this runner. */
static int serve(struct cli *cli, struct runner_options *options, const char *client)
{
    const struct passwd *account = getpwnam(client);
    if (account == NULL) {
        return cli_usage_error(cli, "the user %s does not exist", client);
    }
    options->client = account->pw_uid;
    struct errmsg errmsg = {""};
    enum err e = runner_run(options, &errmsg);
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, errmsg.text, NULL);
}

/* Sends each input line "PID STATE" to systemd on behalf of that process, and acknowledges it with
 * the line "ok". */
static int relay_notifications(struct cli *cli)
{
    char line[128], *state;
    while (fgets(line, sizeof line, stdin) != NULL) {
        long pid = strtol(line, &state, 10);
        const bool is_valid_pid = pid > 0 && pid == (pid_t)pid;
        const bool is_whole_line = strchr(state, '\n') != NULL;
        if (!is_valid_pid || *state != ' ' || !is_whole_line) {
            return cli_usage_error(cli, "expected lines of the form PID STATE");
        }
        if (!notify_systemd_as((pid_t)pid, state + 1) || write(STDOUT_FILENO, "ok\n", 3) != 3) {
            return cli_fail(cli, ERR_IO, "cannot notify systemd", NULL);
        }
    }
    return EXIT_OK;
}

int cmd_runner(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "runner serve USER | runner recover | runner notify",
        .description =
            "Runs programs under the current account for a node that runs as USER. Only systemd "
            "starts this command. To allow an account, run systemctl enable --now "
            "moonkeeper-runner@ACCOUNT.socket. After a runner has exited, recover runs its "
            "pending cleanup commands. The bundled script service uses notify, which sends each "
            "input line PID STATE to systemd on behalf of that process.",
        .arguments_min = 1,
        .arguments_max = 2};
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    if (count == 1 && strcmp(argv[0], "notify") == 0) {
        return relay_notifications(cli);
    }
    bool is_serving = count == 2;
    if (strcmp(argv[0], is_serving ? "serve" : "recover") != 0) {
        return cli_usage_error(cli, "expected serve USER, recover or notify");
    }
    const char *records = getenv("RUNTIME_DIRECTORY");
    if (records == NULL || (is_serving && !has_listener())) {
        return cli_usage_error(cli, "only moonkeeper-runner@.service can run this command");
    }
    struct runner_options options = {.listener_fd = LISTENER_FD,
                                     .records_fd =
                                         open(records, O_RDONLY | O_DIRECTORY | O_CLOEXEC),
                                     .cgroup_fd = cgroup_open_unit(),
                                     .notify = notify_systemd};
    if (options.records_fd < 0 || options.cgroup_fd < 0) {
        return cli_fail(cli, ERR_IO, "cannot open the unit's runtime directory and cgroup",
                        "Check that the host uses cgroup v2");
    }
    clean_environment();
    rlimits_set(RLIMIT_NOFILE, RLIM_INFINITY);
    if (is_serving) {
        return serve(cli, &options, argv[1]);
    }
    if (!runner_recover(&options)) {
        return cli_fail(cli, ERR_IO, "a cleanup command failed", "Perform the cleanup manually");
    }
    return EXIT_OK;
}
