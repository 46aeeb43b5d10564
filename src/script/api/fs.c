/* moonkeeper.core: file access. */
#include <lauxlib.h>
#include <stdlib.h>
#include <string.h>

#include "base/json_text.h"
#include "base/text.h"
#include "port/files.h"
#include "script/api/api.h"
#include "script/core/report.h"
#include "script/core/thread.h"
#include "script/tasks/dropped_request.h"
#include "script/tasks/request.h"
#include "script/tasks/span.h"
#include "script/tasks/task.h"

static const struct files_port *get_files_port(lua_State *L)
{
    const struct files_port *port = thread_app(L)->host->options.files;
    if (port == NULL) {
        luaL_error(L, "file access is not available in this context");
    }
    return port;
}

static bool is_valid_component(const char *part, size_t size)
{
    const struct bytes name = bytes_of(part, size);
    return size > 0 && !bytes_is(name, ".") && !bytes_is(name, "..");
}

/* Validates a relative or absolute file path. */
static const char *check_path(lua_State *L, int index)
{
    size_t size;
    const char *path = luaL_checklstring(L, index, &size);
    luaL_argcheck(L, size <= FILES_PATH_MAX && strlen(path) == size, index,
                  lua_pushfstring(L, "path must be 1 to %d bytes long and contain no NUL bytes",
                                  FILES_PATH_MAX));
    const char *part = path[0] == '/' ? path + 1 : path;
    for (;;) {
        size_t part_size = strcspn(part, "/");
        luaL_argcheck(L, is_valid_component(part, part_size), index,
                      "path must not contain empty, '.' or '..' components");
        if (part[part_size] == 0) {
            return path;
        }
        part += part_size + 1;
    }
}

/* Returns the mode option. It is a string because Lua has no octal numbers: 0600 means 600.
 * Stack: [-0, +0 or +1]. Raises: invalid options. */
static int check_mode(lua_State *L, int index)
{
    static const char *const known[] = {"mode", NULL};
    api_check_options(L, index, known);
    if (lua_isnoneornil(L, index) || lua_getfield(L, index, "mode") == LUA_TNIL) {
        return FILES_MODE_DEFAULT;
    }
    size_t size = 0;
    const char *text = lua_type(L, -1) == LUA_TSTRING ? lua_tolstring(L, -1, &size) : "";
    bool is_valid =
        (size == 3 || (size == 4 && text[0] == '0')) && strspn(text, "01234567") == size;
    luaL_argcheck(L, is_valid, index, "mode must be a string of octal digits, such as \"0600\"");
    return (int)strtol(text, NULL, 8);
}

static int on_result(lua_State *L, int status, lua_KContext ctx)
{
    (void)status;
    (void)ctx;
    return request_result(L);
}

/* Starts an operation and waits for its reply. The caller has set request->app, which names the
 * queue in which the operation waits for earlier ones. `owner` is the app that is reported if the
 * operation blocks. */
static int submit_for(lua_State *L, const char *owner, struct files_request *request,
                      uint64_t until_us, lua_KFunction on_reply)
{
    const struct files_port *port = get_files_port(L);
    const enum files_operation operation = request->operation;
    if (operation != FILES_READ && operation != FILES_STAT && operation != FILES_LIST) {
        dropped_request_check(L);
    }
    struct task *task = task_require_waitable(L);
    if (request->data.size > FILES_BYTES_MAX) {
        return report_fail(L, ERR_TOO_LARGE,
                           lua_pushfstring(L, "data exceeds %d MiB", FILES_BYTES_MAX >> 20));
    }
    uint64_t call = request_begin(L, (struct request_cost){REQUEST_FILE, request->data.size});
    if (call == 0) {
        return report_fail(L, ERR_BUSY, "too many pending requests");
    }
    task->request =
        span_begin(task->app, ACTION_FILE, action_file_call(request->operation), request->path);
    request_add_to_label(task->app, action_file_call(request->operation), "", &request->label);
    request_add_to_label(task->app, " ", request->path, &request->label);
    text_copy(request->label.app, sizeof request->label.app, owner);
    port->submit(port->ctx, call, request);
    return request_await(L, until_us, on_reply);
}

static int submit(lua_State *L, struct files_request *request, lua_KFunction on_reply)
{
    request->app = thread_app(L)->name;
    return submit_for(L, request->app, request, UINT64_MAX, on_reply);
}

/* Submits an operation whose only argument is the path. */
static int submit_path(lua_State *L, enum files_operation operation, const char *path,
                       lua_KFunction on_reply)
{
    luaL_argcheck(L, lua_gettop(L) <= 1, 2, "too many arguments");
    return submit(L, &(struct files_request){.operation = operation, .path = path}, on_reply);
}

/* fs.read(path) -> data | nil, err */
static int fs_read(lua_State *L)
{
    return submit_path(L, FILES_READ, check_path(L, 1), on_result);
}

/* Checks the arguments (path, data, {mode}?). Stack: [-0, +0 or +1]. */
static struct files_request check_write(lua_State *L, enum files_operation operation)
{
    size_t size;
    struct files_request request = {.operation = operation, .path = check_path(L, 1)};
    const char *data = luaL_checklstring(L, 2, &size);
    luaL_argcheck(L, lua_gettop(L) <= 3, 4, "too many arguments");
    request.data = bytes_of(data, size);
    request.mode = check_mode(L, 3);
    return request;
}

/* fs.write(path, data, {mode}?) -> true | nil, err */
static int fs_write(lua_State *L)
{
    struct files_request request = check_write(L, FILES_WRITE);
    return submit(L, &request, request_on_done);
}

/* Returns true for UTF-8 text that ends with a newline. The last byte alone does not decide, because
 * binary data can end with a newline by chance. */
static bool is_line_of_text(struct bytes data)
{
    return data.size > 0 && data.size <= FILES_BYTES_MAX && data.data[data.size - 1] == '\n' &&
           memchr(data.data, 0, data.size) == NULL && text_is_utf8(data);
}

/* fs.append(path, data, {mode}?) -> true | nil, err */
static int fs_append(lua_State *L)
{
    struct files_request request = check_write(L, FILES_APPEND);
    /* A crash may have cut the file's last line short. The new line must not be joined to it. */
    const bool continues_line =
        open_lines_note_append(&thread_app(L)->open_lines, request.path, request.data);
    request.starts_line = !continues_line && is_line_of_text(request.data);
    return submit(L, &request, request_on_done);
}

/* fs.stat(path) -> {type, size, mode, modified_ms} | nil, err */
static int fs_stat(lua_State *L)
{
    return submit_path(L, FILES_STAT, check_path(L, 1), on_result);
}

/* fs.list(path?) -> {name, ...} | nil, err */
static int fs_list(lua_State *L)
{
    const char *path = "";
    if (!lua_isnoneornil(L, 1)) {
        bool is_root = luaL_checkstring(L, 1)[0] == '/' && lua_rawlen(L, 1) == 1;
        path = is_root ? "/" : check_path(L, 1); /* check_path() rejects "/". */
    }
    return submit_path(L, FILES_LIST, path, on_result);
}

/* fs.remove(path) -> true | nil, err */
static int fs_remove(lua_State *L)
{
    return submit_path(L, FILES_REMOVE, check_path(L, 1), request_on_done);
}

/* append_file(path, data) -> true | nil, err. Creates a private file, and does not sync it. */
static int core_append_file(lua_State *L)
{
    size_t size;
    struct files_request request = {
        .operation = FILES_APPEND_UNSYNCED, .path = check_path(L, 1), .mode = 0600};
    const char *data = luaL_checklstring(L, 2, &size);
    request.data = bytes_of(data, size);
    return submit(L, &request, request_on_done);
}

/* discard_file(path) -> true | nil, err. Like fs.remove, but does not sync the directory. */
static int core_discard_file(lua_State *L)
{
    return submit_path(L, FILES_DISCARD, check_path(L, 1), request_on_done);
}

/* read_setting(app, path, ms) -> data | nil, err. Like fs.read, for the app manager. The call delays
 * neither the manager's other calls nor those of the app, and does not wait for them. */
static int core_read_setting(lua_State *L)
{
    const char *app = luaL_checkstring(L, 1);
    luaL_argcheck(L, thread_app(L)->kind == SCRIPT_APP_MANAGER, 1, "only for the app manager");
    struct files_request request = {.operation = FILES_READ, .path = check_path(L, 2)};
    const uint64_t until_us = api_opt_deadline_us(L, 3);
    request.app = lua_pushfstring(L, "(settings of %s)", app);
    return submit_for(L, app, &request, until_us, on_result);
}

/* read_for_connection(path, ms) -> data | nil, err. Like fs.read for an absolute path, but does not
 * wait for the app's other calls. Returns nothing in a simulation. */
static int core_read_for_connection(lua_State *L)
{
    const struct app *app = thread_app(L);
    struct files_request request = {.operation = FILES_READ, .path = luaL_checkstring(L, 1)};
    const uint64_t until_us = api_opt_deadline_us(L, 2);
    if (app->host->options.simulated) {
        return 0;
    }
    if (strlen(request.path) > FILES_PATH_MAX) {
        return report_fail(L, ERR_INVALID,
                           lua_pushfstring(L, "with a path of more than %d bytes", FILES_PATH_MAX));
    }
    request.app = lua_pushfstring(L, "(connections of %s)", app->name);
    return submit_for(L, app->name, &request, until_us, on_result);
}

void api_fs_add(lua_State *L)
{
    static const luaL_Reg functions[] = {
        {"read", fs_read},     {"write", fs_write},   {"stat", fs_stat}, {"list", fs_list},
        {"remove", fs_remove}, {"append", fs_append}, {NULL, NULL}};
    static const luaL_Reg internal[] = {{"append_file", core_append_file},
                                        {"discard_file", core_discard_file},
                                        {"read_setting", core_read_setting},
                                        {"read_for_connection", core_read_for_connection},
                                        {NULL, NULL}};
    luaL_setfuncs(L, internal, 0);
    luaL_newlib(L, functions);
    lua_setfield(L, -2, "fs");
}
