/* moonkeeper members update --offline: changes a peer address in a stopped node's data directory. */
#ifndef MK_CLI_ADMIN_MEMBERS_OFFLINE_H
#define MK_CLI_ADMIN_MEMBERS_OFFLINE_H

#include "cli/cli.h"

struct offline_update {
    const char *name;
    const char *address;
    const char *data_dir;    /* NULL: from the configuration file. */
    const char *config_path; /* NULL: the installed configuration file. */
};

/* Performs the update, prints the result or the error, and returns the exit code. */
int members_update_offline(struct cli *cli, const struct offline_update *update);

#endif
