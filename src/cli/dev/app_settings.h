/* The --config file of `dev` and `lint`, which belongs either to the nodes or to the only script. */
#ifndef MK_CLI_DEV_APP_SETTINGS_H
#define MK_CLI_DEV_APP_SETTINGS_H

#include "cli/cli.h"
#include "cli/dev/app_source.h"
#include "config/settings_file.h"

/* The caller sets source and path, and zeroes the other fields. */
struct app_settings {
    const struct app_source *source; /* borrowed */
    const char *path;                /* borrowed */
    struct settings_file file;
    struct buffer resolved; /* the last valid settings as MessagePack, with references resolved */
};

/* Evaluates the file, again if necessary. Reports any error, and returns the exit code. */
int app_settings_load(const struct cli *cli, struct app_settings *s);
/* Returns true if the loaded file configures the nodes instead. */
bool app_settings_are_for_nodes(const struct app_settings *s);
/* Checks the script with the loaded file as `apps lint` does, and updates s->resolved. Reports any
 * error, and returns the exit code. */
int app_settings_check(struct cli *cli, struct app_settings *s);
void app_settings_close(struct app_settings *s);

#endif
