#include "os/systemd_sandbox.h"

#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"

#define HINT(remedy) \
    "the systemd sandbox may be the cause: " remedy " (see systemctl cat moonkeeper)"

/* The first match applies. A line must have one of the errors, and one of the directories if any. */
static const struct symptom {
    const char *errors[4], *directories[4]; /* NULL-terminated */
    const char *hint;
} symptoms[] = {
    {{"permission denied", "no such", "read-only file system"},
     {"/home", "/root", "/run/user"},
     HINT("it hides home directories; use another directory")},
    {{"no such", "nonexistent"},
     {"/tmp", "/var/tmp"},
     HINT("it has a private /tmp and /var/tmp; use another directory")},
    {{"no such"}, {"/dev"}, HINT("it hides devices; run the program with the option user")},
    {{"read-only file system"},
     {NULL},
     HINT("add the directory to ReadWritePaths= and let the user moonkeeper write to it")},
    {{"CAP_NET_BIND_SERVICE"},
     {NULL},
     HINT("add the capability to CapabilityBoundingSet= and AmbientCapabilities=")},
    {{"no new privileges", "effective uid is not 0", "operation not permitted"},
     {NULL},
     HINT("it forbids sudo and privileged calls; run the program with the option user")},
};

/* Returns true if the line has an absolute path that is the directory or is below it. */
static bool has_directory(const char *line, const char *directory)
{
    for (const char *at = line; (at = strstr(at, directory)) != NULL; at++) {
        /* In a UTF-8 locale, programs use typographic quotation marks, so any byte outside ASCII
         * counts as a delimiter. */
        const bool starts_path =
            at == line || strchr(" '\"`(:=", at[-1]) != NULL || (at[-1] & 0x80) != 0;
        /* strchr() also finds the terminator, so the directory may end the line. */
        const bool ends_name = strchr("/ '\":", at[strlen(directory)]) != NULL;
        if (starts_path && ends_name) {
            return true;
        }
    }
    return false;
}

static bool has_symptom(const char *line, const struct symptom *s)
{
    bool has_error = false, has_path = s->directories[0] == NULL;
    for (const char *const *error = s->errors; *error != NULL; error++) {
        has_error |= strcasestr(line, *error) != NULL;
    }
    for (const char *const *directory = s->directories; *directory != NULL; directory++) {
        has_path |= has_directory(line, *directory);
    }
    return has_error && has_path;
}

const char *systemd_sandbox_hint(const char *text)
{
    if (getenv("MOONKEEPER_SANDBOX") == NULL) {
        return NULL;
    }
    const char *hint = NULL;
    char *copy = alloc_string(text), *rest = copy;
    for (const char *line; (line = strsep(&rest, "\n")) != NULL;) {
        for (size_t i = 0; i < sizeof symptoms / sizeof symptoms[0]; i++) {
            if (has_symptom(line, &symptoms[i])) {
                hint = symptoms[i].hint;
                break;
            }
        }
    }
    free(copy);
    return hint;
}

void systemd_sandbox_add_hint(struct errmsg *errmsg)
{
    const char *hint = errmsg != NULL ? systemd_sandbox_hint(errmsg->text) : NULL;
    if (hint != NULL) {
        const size_t size = strlen(errmsg->text);
        snprintf(errmsg->text + size, sizeof errmsg->text - size, "; %s", hint);
    }
}
