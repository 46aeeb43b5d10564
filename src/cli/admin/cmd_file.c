/* moonkeeper file: one operation of mk.fs under another account. See
 * lua/moonkeeper/work/files.lua. */
#include <grp.h>
#include <limits.h>
#include <pwd.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "cli/admin/paths.h"
#include "cli/cli.h"
#include "cli/read_file.h"
#include "os/script_files.h"

enum { LINK_DEPTH_MAX = 8 };

static const char *const operations[] = {[FILES_READ] = "read",
                                         [FILES_WRITE] = "write",
                                         [FILES_STAT] = "stat",
                                         [FILES_REMOVE] = "remove"};

static bool parse_operation(const char *name, enum files_operation *out)
{
    for (size_t i = 0; i < sizeof operations / sizeof *operations; i++) {
        if (operations[i] != NULL && strcmp(name, operations[i]) == 0) {
            *out = (enum files_operation)i;
            return true;
        }
    }
    return false;
}

/* Parses a numeric ID, or the empty string as FILES_ID_UNCHANGED. */
static bool parse_id(const char *text, uint32_t *out)
{
    char *end;
    const unsigned long long id = strtoull(text, &end, 10);
    *out = text[0] == 0 ? FILES_ID_UNCHANGED : (uint32_t)id;
    return *end == 0 && id < FILES_ID_UNCHANGED;
}

/* Resolves "[OWNER]:[GROUP]", whose parts are names or numeric IDs. Modifies the text. */
static enum err parse_ownership(char *text, struct files_ownership *out, struct errmsg *errmsg)
{
    const char *owner_name = strsep(&text, ":");
    const char *group_name = text != NULL ? text : "";
    if (!parse_id(owner_name, &out->user)) {
        const struct passwd *owner = getpwnam(owner_name);
        if (owner == NULL) {
            return err_format(errmsg, ERR_INVALID, "the user %s does not exist", owner_name);
        }
        out->user = owner->pw_uid;
    }
    if (!parse_id(group_name, &out->group)) {
        const struct group *group = getgrnam(group_name);
        if (group == NULL) {
            return err_format(errmsg, ERR_INVALID, "the group %s does not exist", group_name);
        }
        out->group = group->gr_gid;
    }
    out->is_set = true;
    return ERR_OK;
}

/* Switches from root to the first other account that owns a directory through which the kernel will
 * resolve the path. That account could otherwise plant a symbolic link, and thereby have root read
 * or replace any file. A directory of root is trusted, even if others may write to it. */
static enum err become_owner_of_path(const char *path, int links_left, struct errmsg *errmsg)
{
    enum err e = ERR_OK;
    for (const char *slash = path; e == ERR_OK && *slash != 0 && geteuid() == 0;) {
        const char *end = strchrnul(slash + 1, '/');
        char prefix[PATH_MAX], link[PATH_MAX], target[PATH_MAX];
        snprintf(prefix, sizeof prefix, "%.*s", (int)(end - path), path);
        const ssize_t link_size = readlink(prefix, link, sizeof link);
        if (link_size > 0) {
            const int base_size = link[0] == '/' ? 0 : (int)(slash + 1 - path);
            const int size =
                snprintf(target, sizeof target, "%.*s%.*s", base_size, path, (int)link_size, link);
            if (links_left == 0 || size >= (int)sizeof target) {
                return err_format(errmsg, ERR_IO, "too many levels of symbolic links");
            }
            e = become_owner_of_path(target, links_left - 1, errmsg);
        }
        if (e == ERR_OK && *end == '/') {
            e = paths_become_untrusted_owner(prefix, errmsg);
        }
        slash = end;
    }
    return e;
}

/* Performs the request with the data on standard input. */
static enum err run_with_input(struct files_request request, size_t size_bytes,
                               struct buffer *result, struct errmsg *errmsg)
{
    struct buffer data = {0};
    enum err e = read_file("-", FILES_BYTES_MAX, &data, errmsg);
    /* The input also ends if the node crashes, and a part of the data must not replace the file. */
    if (e == ERR_OK && data.size != size_bytes) {
        e = err_format(errmsg, ERR_TRUNCATED, "received %zu of %zu bytes", data.size, size_bytes);
    }
    if (e == ERR_OK) {
        signal(SIGTERM, SIG_IGN); /* An interrupted write would leave its temporary file behind. */
        request.data = buffer_bytes(&data);
        e = script_files_run("/", &request, result, errmsg);
    }
    buffer_close(&data);
    return e;
}

int cmd_file(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "file read|write|stat|remove PATH INPUT_BYTES [MODE [OWNER:GROUP]]",
        .description =
            "Accesses a file for a script. Prints the result in MessagePack, or else an error "
            "code and a message. Only a node starts this command.",
        .arguments_min = 3,
        .arguments_max = 5};
    int exit_code;
    const int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    struct files_request request = {
        .path = argv[1], .mode = count >= 4 ? (int)strtol(argv[3], NULL, 8) : FILES_MODE_DEFAULT};
    if (!parse_operation(argv[0], &request.operation) || request.path[0] != '/' ||
        strlen(request.path) > FILES_PATH_MAX) {
        return cli_usage_error(cli, "invalid operation or path");
    }
    struct buffer result = {0};
    struct errmsg errmsg = {""};
    const uid_t user = geteuid();
    enum err e = count == 5 ? parse_ownership(argv[4], &request.ownership, &errmsg) : ERR_OK;
    e = e != ERR_OK ? e : become_owner_of_path(request.path, LINK_DEPTH_MAX, &errmsg);
    e = e != ERR_OK ? e : run_with_input(request, strtoul(argv[2], NULL, 10), &result, &errmsg);
    if (e != ERR_OK) {
        printf("%s %s", err_name(e), errmsg.text);
        if (geteuid() != user) {
            printf(" (as user %u, who owns a directory on the path)", (unsigned)geteuid());
        }
    } else if (result.size > 0) {
        fwrite(result.data, 1, result.size, stdout);
    }
    buffer_close(&result);
    return e == ERR_OK ? EXIT_OK : EXIT_ERROR;
}
