/* A list of app specifications that owns everything they point to. */
#ifndef MK_SCRIPT_CORE_APP_SPECS_H
#define MK_SCRIPT_CORE_APP_SPECS_H

#include "script/script.h"

struct app_specs {
    struct script_app *at;
    uint32_t count;
};

/* Initializes the list with deep copies of apps. */
void app_specs_init(struct app_specs *specs, const struct script_app *apps, uint32_t count);
void app_specs_close(struct app_specs *specs);
bool app_specs_has_name(const struct app_specs *specs, const char *name);

#endif
