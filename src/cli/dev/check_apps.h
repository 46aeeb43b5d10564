/* Validates scripts and their settings without side effects. See script_check_app(). */
#ifndef MK_CLI_DEV_CHECK_APPS_H
#define MK_CLI_DEV_CHECK_APPS_H

#include "base/bytes.h"
#include "cli/cli.h"
#include "cli/dev/app_source.h"
#include "config/config.h"
#include "script/script.h"

/* Calls script_check_app() for the node that moonkeeper.apps.manager.dry_run has described in
 * `environment`, a MessagePack map. If that is empty, uses a placeholder node that is the only
 * member. */
enum err check_app(const struct script_app *app, struct bytes environment,
                   struct script_check_result *out);

/* Checks a deployed app for moonkeeper.apps.manager.dry_run. Reads {name, path, files, config} and
 * the fields of an environment as one MessagePack map from stdin. Writes {policy, work, filters}
 * from script_check_result to stdout and any error to stderr, and returns the exit code. With the
 * field has_secrets, writes only the part of the error that may be published. */
int check_bundle(const struct cli *cli);

/* Reports each line as a separate error of an app that is configured in path. */
void check_report_errors(const struct cli *cli, enum err e, const char *path, const char *app,
                         const char *lines);

/* Reports all errors in the apps configured in path. Appends a line to notes for each
 * app whose settings could not be checked. Returns EXIT_USAGE for invalid settings and
 * EXIT_ERROR for script errors. is_strict sets script_app.lint_strictly. */
int check_apps(const struct cli *cli, const char *path, const struct config *config, bool is_strict,
               struct buffer *notes);

/* Loads and validates a configuration file, then calls check_apps(). The cluster, id, peer and
 * data_dir settings are optional. If for_dev is set, the cluster, id and members settings are
 * ignored. */
int check_config(const struct cli *cli, const char *path, bool for_dev, struct buffer *notes);

/* Checks a script without supplying any settings. Errors caused by missing settings are appended to
 * notes and do not fail the check. Reports any other error, and returns the exit code. If the
 * script is an app in the file node_config, which may be NULL, it gets that app's lua_path. */
int check_script(const struct cli *cli, const struct app_source *source, const char *node_config,
                 struct buffer *notes);

#endif
