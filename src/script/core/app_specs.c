#include "script/core/app_specs.h"

#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"

static char *copy_optional_string(const char *text)
{
    return text != NULL ? alloc_string(text) : NULL;
}

static struct bytes copy_bytes(struct bytes bytes)
{
    if (bytes.size == 0) {
        return (struct bytes){0};
    }
    return bytes_of(memcpy(alloc_zeroed(bytes.size, 1), bytes.data, bytes.size), bytes.size);
}

void app_specs_init(struct app_specs *specs, const struct script_app *apps, uint32_t count)
{
    /* The spare element avoids an allocation of zero bytes. */
    *specs = (struct app_specs){.at = alloc_zeroed(count + 1, sizeof *specs->at), .count = count};
    for (uint32_t i = 0; i < count; i++) {
        struct script_app *app = &specs->at[i];
        *app = apps[i];
        app->name = copy_optional_string(app->name);
        app->path = copy_optional_string(app->path);
        app->source = copy_optional_string(app->source);
        app->secrets = copy_optional_string(app->secrets);
        app->lua_path = copy_optional_string(app->lua_path);
        app->lua_path_extra = copy_optional_string(app->lua_path_extra);
        app->secret_values = copy_bytes(app->secret_values);
        app->files = copy_bytes(app->files);
        app->config = copy_bytes(app->config);
    }
}

void app_specs_close(struct app_specs *specs)
{
    for (uint32_t i = 0; i < specs->count; i++) {
        const struct script_app *app = &specs->at[i];
        free((char *)app->name);
        free((char *)app->path);
        free((char *)app->source);
        free((char *)app->secrets);
        free((char *)app->lua_path);
        free((char *)app->lua_path_extra);
        free((void *)app->secret_values.data);
        free((void *)app->files.data);
        free((void *)app->config.data);
    }
    free(specs->at);
    *specs = (struct app_specs){0};
}

bool app_specs_has_name(const struct app_specs *specs, const char *name)
{
    for (uint32_t i = 0; i < specs->count; i++) {
        if (strcmp(specs->at[i].name, name) == 0) {
            return true;
        }
    }
    return false;
}
