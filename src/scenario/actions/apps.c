/* Actions that support c:deploy(). Paths are relative to the working directory. */
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "config/settings_file.h"
#include "lua/embed.h"
#include "os/lua_files.h"
#include "scenario/actions/actions.h"
#include "script/core/sources.h"
#include "wire/writer.h"

/* Chooses between `path` in the working directory and `nearby`, the same path in the directory of
 * the test. If both exist, a nearby file takes precedence, because projects share names such as
 * main.lua. A nearby directory, such as ".", does not. */
static bool prefers_nearby(const char *path, const char *nearby)
{
    struct stat here, there;
    if (stat(nearby, &there) != 0) {
        return false;
    }
    if (stat(path, &here) != 0) {
        return true;
    }
    /* For the same file, messages keep the name that the test has used. */
    bool is_same = here.st_dev == there.st_dev && here.st_ino == there.st_ino;
    return !is_same && !S_ISDIR(there.st_mode);
}

/* Reads a path argument, which may be relative to the directory of the test file. */
static void read_path(struct test_request *request, char path[PATH_MAX])
{
    test_request_next_text(request, path, PATH_MAX);
    const char *file = request->driver->run->file->path, *slash = strrchr(file, '/');
    const int directory_size = slash != NULL ? (int)(slash + 1 - file) : 0; /* with the slash */
    struct buffer nearby = {0};
    buffer_add_format(&nearby, "%.*s%s", directory_size, file, path);
    bool is_relative = path[0] != 0 && path[0] != '/';
    if (is_relative && prefers_nearby(path, buffer_text(&nearby))) {
        snprintf(path, PATH_MAX, "%s", buffer_text(&nearby));
    }
    buffer_close(&nearby);
}

/* Returns true if the file holds an app's settings instead of a script. The full check evaluates
 * the file in a new process, which is too slow for each script in thousands of runs. It is skipped
 * for a file that requires the API module, as nearly all scripts do and settings cannot. */
static bool contains_settings(const char *path)
{
    static const char module[] = "require \"moonkeeper\"";
    struct sources sources = {0};
    struct bytes text = {0};
    struct errmsg ignored = {""};
    bool is_candidate = sources_read(&sources, path, &text, &ignored) == ERR_OK && text.size > 0 &&
                        memmem(text.data, text.size, module, strlen(module)) == NULL;
    sources_close(&sources);
    return is_candidate && settings_file_check_is_script(path, &ignored) != ERR_OK;
}

/* locate_source [path] -> the path of the script, as found by read_path() */
void action_locate_source(struct test_request *request)
{
    char path[PATH_MAX];
    read_path(request, path);
    struct errmsg errmsg = {""};
    enum err e = ERR_OK;
    if (contains_settings(path)) {
        e = err_format(&errmsg, ERR_INVALID,
                       "%s contains settings, not a script; pass it as the option config", path);
    }
    struct buffer out = {0};
    write_text(&out, path);
    test_request_reply(request, e, errmsg.text, buffer_bytes(&out));
    buffer_close(&out);
}

/* real_path [path] -> the absolute path without symbolic links, or nil if it does not exist */
void action_real_path(struct test_request *request)
{
    char path[PATH_MAX], resolved[PATH_MAX];
    test_request_next_text(request, path, sizeof path);
    if (realpath(path, resolved) == NULL) {
        test_request_reply_nil(request);
        return;
    }
    struct buffer out = {0};
    write_text(&out, resolved);
    test_request_reply_buffer(request, &out);
}

/* list_lua_files [directory] -> relative paths */
void action_list_lua_files(struct test_request *request)
{
    char path[PATH_MAX];
    struct buffer out = {0};
    struct errmsg errmsg = {""};
    test_request_next_text(request, path, sizeof path);
    enum err e = lua_files_list(path, false, &out, &errmsg);
    test_request_reply(request, e, errmsg.text, buffer_bytes(&out));
    buffer_close(&out);
}

/* read_settings [path] -> the table that an app's settings file returns */
void action_read_settings(struct test_request *request)
{
    char path[PATH_MAX];
    struct settings_file file;
    struct errmsg errmsg = {""};
    read_path(request, path);
    enum err e = settings_file_load(path, &file, &errmsg);
    if (e == ERR_OK) {
        e = settings_file_check_kind(path, &file, &errmsg);
    }
    test_request_reply(request, e, errmsg.text, file.values);
    settings_file_close(&file);
}

/* read_source [path] -> contents. Also adds the file to the line coverage. */
void action_read_source(struct test_request *request)
{
    char path[PATH_MAX];
    struct sources sources = {0};
    struct bytes text = {0};
    struct buffer out = {0};
    struct errmsg errmsg = {""};
    test_request_next_text(request, path, sizeof path);
    enum err e = sources_read(&sources, path, &text, &errmsg);
    if (e == ERR_OK && request->driver->coverage != NULL) {
        coverage_add(request->driver->coverage, path, false, text);
    }
    write_bin(&out, text);
    test_request_reply(request, e, errmsg.text, buffer_bytes(&out));
    buffer_close(&out);
    sources_close(&sources);
}

/* read_users_machine [] -> source of the mk.users state machine */
void action_read_users_machine(struct test_request *request)
{
    struct buffer out = {0};
    write_str(&out, embed_find("moonkeeper/machines/users.sm.lua"));
    test_request_reply_buffer(request, &out);
}

/* cluster_prepare_deploy [cluster] -> source of the mk.apps state machine. Also tells the history
 * check and the timeline that scripts run from now on. */
void action_prepare_deploy(struct test_request *request)
{
    struct buffer out = {0};
    request->cluster->has_other_writers = true;
    if (request->cluster->target->vtable->show_scripts != NULL) {
        request->cluster->target->vtable->show_scripts(request->cluster->target);
    }
    write_str(&out, embed_find("moonkeeper/machines/apps.sm.lua"));
    test_request_reply_buffer(request, &out);
}
