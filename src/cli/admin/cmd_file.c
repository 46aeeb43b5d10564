/* moonkeeper file: one operation of mk.fs as root or under another account. See
 * lua/moonkeeper/work/files.lua. */
#include <errno.h>
#include <grp.h>
#include <pwd.h>
#include <sha2.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "cli/admin/root_path.h"
#include "cli/cli.h"
#include "os/read_file.h"
#include "os/script_files.h"
#include "wire/reader.h"
#include "wire/writer.h"

enum { ARG_OPERATION, ARG_PATH, ARG_INPUT_BYTES, ARG_MODE, ARG_OWNERSHIP }; /* positions in argv */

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

/* Parses a numeric ID, or the empty string as FILES_ID_UNCHANGED. Returns false for any other text,
 * which may be a name. */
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

static enum err inspect_ownership(const struct files_request *request, struct buffer *result,
                                  struct errmsg *errmsg)
{
    struct stat info;
    if ((request->no_follow ? lstat(request->path, &info) : stat(request->path, &info)) != 0) {
        return err_format(errmsg, err_from_errno(errno), "%s", strerror(errno));
    }
    const struct passwd *owner = getpwuid(info.st_uid);
    const struct group *group = getgrgid(info.st_gid);
    write_map(result, 4);
    write_u64_field(result, "uid", info.st_uid);
    write_u64_field(result, "gid", info.st_gid);
    write_text_field(result, "owner", owner != NULL ? owner->pw_name : "");
    write_text_field(result, "group", group != NULL ? group->gr_name : "");
    return ERR_OK;
}

static void use_resolved(const struct root_path *resolved, struct files_request *request)
{
    if (resolved->pinned[0] != 0) {
        request->path = resolved->pinned;
        request->no_follow = true;
    }
}

/* Writes the fields `sha256`, `stat` and `inspect` of a file. Writes nothing after an error. */
static enum err describe_file(struct files_request request, struct buffer *fields)
{
    struct errmsg ignored;
    struct buffer contents = {0};
    request.operation = FILES_READ;
    enum err e = script_files_run("/", &request, &contents, &ignored);
    if (e == ERR_OK) {
        struct reader r = reader_of(buffer_bytes(&contents));
        const struct bytes text = read_str_or_bin(&r, FILES_BYTES_MAX);
        char digest[SHA256_DIGEST_STRING_LENGTH];
        write_text_field(fields, "sha256", SHA256Data(text.data, text.size, digest));
        write_text(fields, "stat");
        request.operation = FILES_STAT;
        e = script_files_run("/", &request, fields, &ignored);
    }
    if (e == ERR_OK) {
        write_text(fields, "inspect");
        e = inspect_ownership(&request, fields, &ignored);
    }
    if (e != ERR_OK) {
        buffer_clear(fields);
    }
    buffer_close(&contents);
    return e;
}

/* Writes an entry of lua/moonkeeper/work/file_survey.lua. The process stays root, because it could
 * not go on to the next path as the owner of this one. The entry reveals only a hash. */
static void survey_path(const char *path, struct buffer *result)
{
    const struct root_path_options options = {.follows_last = true, .stays_root = true};
    struct root_path resolved;
    struct errmsg ignored;
    if (path[0] != '/' || root_path_resolve(path, options, &resolved, &ignored) != ERR_OK) {
        write_map(result, 0);
        return;
    }
    struct files_request request = {.path = path};
    struct buffer fields = {0};
    use_resolved(&resolved, &request);
    const enum err e = describe_file(request, &fields);
    write_map(result, e == ERR_OK ? 5 : 2);
    write_bool_field(result, "is_exposed", resolved.is_exposed);
    write_bool_field(result, "is_missing", e == ERR_NOT_FOUND);
    buffer_add_bytes(result, buffer_bytes(&fields));
    buffer_close(&fields);
    root_path_close(&resolved);
}

/* Surveys the paths on standard input, which is a MessagePack array. */
static enum err survey(struct buffer *result, struct errmsg *errmsg)
{
    struct buffer input = {0};
    const enum err e = read_file_or_stdin("-", FILES_BYTES_MAX, &input, errmsg);
    struct reader r = reader_of(buffer_bytes(&input));
    const uint32_t count = e == ERR_OK ? read_array(&r) : 0;
    write_array(result, count);
    for (uint32_t i = 0; i < count && r.err == ERR_OK; i++) {
        char path[FILES_PATH_MAX + 1] = "";
        read_text(&r, path, sizeof path);
        survey_path(path, result);
    }
    buffer_close(&input);
    if (e == ERR_OK && r.err != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "expected a list of paths");
    }
    return e;
}

/* Performs the request with the data on standard input. */
static enum err run_with_input(struct files_request request, size_t size_bytes,
                               struct buffer *result, struct errmsg *errmsg)
{
    struct buffer data = {0};
    enum err e = read_file_or_stdin("-", FILES_BYTES_MAX, &data, errmsg);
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

/* Resolves the path, which may switch the process to another account, and performs the operation.
 * name is one of `operations`, "inspect", "is_exposed" or "survey"; the last three are not part of mk.fs. */
static enum err run_operation(const char *name, struct files_request request, size_t input_bytes,
                              bool stays_root, struct buffer *result, struct errmsg *errmsg)
{
    if (strcmp(name, "survey") == 0) {
        return survey(result, errmsg);
    }
    const bool asks_exposure = strcmp(name, "is_exposed") == 0;
    const struct root_path_options options = {
        .follows_last = !asks_exposure && strcmp(name, "remove") != 0, .stays_root = stays_root};
    struct root_path resolved;
    enum err e = root_path_resolve(request.path, options, &resolved, errmsg);
    /* A path whose directory is missing can be exposed too: another account may create it. */
    if (asks_exposure && (e == ERR_OK || e == ERR_NOT_FOUND)) {
        write_bool(result, resolved.is_exposed);
        return ERR_OK;
    }
    if (e != ERR_OK) {
        return e;
    }
    use_resolved(&resolved, &request);
    if (strcmp(name, "inspect") == 0) {
        return inspect_ownership(&request, result, errmsg);
    }
    if (!parse_operation(name, &request.operation)) {
        return err_format(errmsg, ERR_INVALID, "unknown operation %s", name);
    }
    return run_with_input(request, input_bytes, result, errmsg);
}

int cmd_file(struct cli *cli, int argc, char **argv)
{
    bool stays_root = false;
    const struct flag flags[] = {{.name = "stay-root", .present = &stays_root}};
    const struct usage usage = {
        .synopsis = "file OPERATION PATH INPUT_BYTES [MODE [OWNER:GROUP]]",
        .description =
            "Accesses a file for an app. Prints the result in MessagePack, or else an error "
            "code and a message. Only a node starts this command.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof *flags,
        .arguments_min = 3,
        .arguments_max = 5};
    int exit_code;
    const int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    struct files_request request = {.path = argv[ARG_PATH], .mode = FILES_MODE_DEFAULT};
    if (count > ARG_MODE) {
        request.mode = (int)strtol(argv[ARG_MODE], NULL, 8);
    }
    if (request.path[0] != '/' || strlen(request.path) > FILES_PATH_MAX) {
        return cli_usage_error(cli, "invalid path");
    }
    struct buffer result = {0};
    struct errmsg errmsg = {""};
    const uid_t initial_user = geteuid();
    enum err e = ERR_OK;
    if (count > ARG_OWNERSHIP) {
        e = parse_ownership(argv[ARG_OWNERSHIP], &request.ownership, &errmsg);
    }
    if (e == ERR_OK) {
        e = run_operation(argv[ARG_OPERATION], request, strtoul(argv[ARG_INPUT_BYTES], NULL, 10),
                          stays_root, &result, &errmsg);
    }
    if (e != ERR_OK) {
        printf("%s %s", err_name(e), errmsg.text);
        if (geteuid() != initial_user) {
            printf(" (as user %u, who owns a directory on the path)", (unsigned)geteuid());
        }
    } else if (result.size > 0) {
        fwrite(result.data, 1, result.size, stdout);
    }
    buffer_close(&result);
    return e == ERR_OK ? EXIT_OK : EXIT_ERROR;
}
