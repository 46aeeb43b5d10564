#include "cli/dev/app_source.h"

#include <sys/stat.h>

#include "base/text.h"
#include "wire/view.h"
#include "wire/writer.h"

static int read_directory(struct cli *cli, struct app_source *source)
{
    struct buffer request = {0}, reply = {0};
    write_text(&request, source->argument);
    const struct cli_lua_call call = {.module = "moonkeeper.cli.apps.check",
                                      .function = "read_directory",
                                      .argument = buffer_bytes(&request),
                                      .result = &reply};
    int exit_code = cli_call_lua(cli, call);
    if (exit_code == EXIT_OK) {
        const struct bytes app = buffer_bytes(&reply);
        view_text(app, "name", source->name, sizeof source->name);
        view_text(app, "script", source->script, sizeof source->script);
        buffer_add_bytes(&source->files, view_get(app, "files"));
    }
    buffer_close(&request);
    buffer_close(&reply);
    return exit_code;
}

int app_source_open(struct cli *cli, const char *argument, struct app_source *out)
{
    *out = (struct app_source){.argument = argument};
    struct stat status;
    if (stat(argument, &status) == 0 && S_ISDIR(status.st_mode)) {
        return read_directory(cli, out);
    }
    script_default_name(argument, out->name);
    text_copy(out->script, sizeof out->script, argument);
    return EXIT_OK;
}

void app_source_close(struct app_source *source)
{
    buffer_close(&source->files);
}
