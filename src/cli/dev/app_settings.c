#include "cli/dev/app_settings.h"

#include "cli/dev/check_apps.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { ERROR_BYTES_MAX = 8192 };

int app_settings_load(const struct cli *cli, struct app_settings *s)
{
    struct errmsg errmsg = {""};
    settings_file_close(&s->file);
    enum err e = settings_file_load(s->path, &s->file, &errmsg);
    if (e == ERR_OK) {
        return EXIT_OK;
    }
    int exit_code = cli_fail(cli, e, errmsg.text, NULL);
    return e == ERR_INVALID ? EXIT_USAGE : exit_code;
}

static bool matches_declared_schema(const struct app_settings *s)
{
    const struct script_app app = {
        .name = "app", .path = s->source->script, .config = s->file.values};
    struct script_check_result checked;
    check_app(&app, (struct bytes){0}, &checked);
    bool matches = checked.declared && !checked.config_invalid;
    script_check_result_close(&checked);
    return matches;
}

bool app_settings_are_for_nodes(const struct app_settings *s)
{
    if (s->file.configures_node) {
        return true;
    }
    if (s->file.is_empty) {
        return false;
    }
    /* A file such as `return { host = "a" }` is valid for both, so the script's schema decides. */
    struct config config;
    bool suits_nodes = config_load_partial(s->path, &config, NULL) == ERR_OK;
    config_close(&config);
    return suits_nodes && !matches_declared_schema(s);
}

/* Stores the resolved settings or reports the error. verdict is the result of judge_script() in
 * moonkeeper.cli.apps.check. Returns the exit code. */
static int apply_verdict(const struct cli *cli, struct app_settings *s, struct bytes verdict)
{
    if (view_is_nil(view_get(verdict, "error"))) {
        buffer_clear(&s->resolved);
        buffer_add_bytes(&s->resolved, view_get(verdict, "config"));
        return EXIT_OK;
    }
    char text[ERROR_BYTES_MAX];
    view_text(verdict, "error", text, sizeof text);
    check_report_errors(cli, ERR_INVALID, s->path, s->source->name, text);
    return view_bool(verdict, "violates_schema") ? EXIT_USAGE : EXIT_ERROR;
}

int app_settings_check(struct cli *cli, struct app_settings *s)
{
    struct buffer request = {0}, verdict = {0};
    write_map(&request, 3);
    write_text_field(&request, "name", s->source->name);
    write_text_field(&request, "script", s->source->argument);
    write_text(&request, "config");
    buffer_add_bytes(&request, s->file.values);
    const struct cli_lua_call call = {.module = "moonkeeper.cli.apps.check",
                                      .function = "judge_script",
                                      .argument = buffer_bytes(&request),
                                      .result = &verdict};
    int exit_code = cli_call_lua(cli, call);
    if (exit_code == EXIT_OK) {
        exit_code = apply_verdict(cli, s, buffer_bytes(&verdict));
    }
    buffer_close(&request);
    buffer_close(&verdict);
    return exit_code;
}

void app_settings_close(struct app_settings *s)
{
    settings_file_close(&s->file);
    buffer_close(&s->resolved);
}
