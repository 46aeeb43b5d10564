/* moonkeeper sweep: the ExecStopPost= command of moonkeeper.service. */
#include <stdlib.h>
#include <unistd.h>

#include "cli/cli.h"
#include "guardian/notify.h"
#include "os/process/cgroup.h"
#include "os/process/sweep.h"

int cmd_sweep(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "sweep",
        .description = "Waits for the cleanup commands of a node that has exited, and kills all "
                       "other processes of its unit. Only systemd starts this command."};
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    /* systemd sets the variable only for stop commands. In a shell, the sweep would kill the session. */
    if (getenv("SERVICE_RESULT") == NULL) {
        return cli_usage_error(cli, "only moonkeeper.service can run this command");
    }
    int cgroup_fd = cgroup_open_unit();
    if (cgroup_fd < 0) {
        return cli_fail(cli, ERR_IO, "cannot open the unit's cgroup: cgroup v2 is required", NULL);
    }
    struct errmsg errmsg = {""};
    enum err e = sweep_cgroup(cgroup_fd, notify_systemd, &errmsg);
    close(cgroup_fd);
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, errmsg.text, NULL);
}
