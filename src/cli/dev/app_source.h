/* An argument of `dev` or `lint` that names an app: a script, bundled:NAME or a directory. */
#ifndef MK_CLI_DEV_APP_SOURCE_H
#define MK_CLI_DEV_APP_SOURCE_H

#include <limits.h>

#include "cli/cli.h"
#include "script/script.h"

struct app_source {
    const char *argument;       /* borrowed */
    char name[SCRIPT_NAME_MAX]; /* from the name of the script or directory */
    char script[PATH_MAX];      /* main script */
    struct buffer files; /* for a directory, a MessagePack map from path to text; otherwise empty */
};

/* Chooses the main script of a directory as `apps deploy` does. Reports any error, and returns the
 * exit code. The caller must close `out` in either case. */
int app_source_open(struct cli *cli, const char *argument, struct app_source *out);
void app_source_close(struct app_source *source);

#endif
