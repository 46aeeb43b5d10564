/* Token secrets, permissions and local files. */
#include "auth/permissions.h"
#include "auth/token.h"
#include "backup/backup.h"
#include "cli/admin/certificates.h"
#include "cli/admin/members_offline.h"
#include "cli/admin/output_file.h"
#include "cli/admin/paths.h"
#include "cli/bindings/bindings.h"
#include "daemon/invitation.h"
#include "lua/embed.h"
#include "lua/value.h"
#include "machine/machine.h"
#include "net/rpc/login.h"
#include "os/posix_fs.h"
#include "os/read_file.h"
#include "os/system_entropy.h"

/* Pushes a string, or nil if the data pointer is NULL. */
static void push_bytes(lua_State *L, struct bytes bytes)
{
    if (bytes.data != NULL) {
        lua_pushlstring(L, (const char *)bytes.data, bytes.size);
    } else {
        lua_pushnil(L);
    }
}

/* Pushes a random token secret and returns it. */
static struct bytes push_new_secret(lua_State *L)
{
    uint8_t random[TOKEN_RANDOM_BYTES];
    char secret[TOKEN_SECRET_MAX];
    entropy_fill(system_entropy(), random, sizeof random);
    token_make(random, secret);
    return bytes_of_string(lua_pushstring(L, secret));
}

/* new_user_secret() -> secret, hash, public login key. Exits on failure. */
static int core_new_user_secret(lua_State *L)
{
    uint8_t hash[TOKEN_HASH_BYTES], key[LOGIN_KEY_BYTES];
    struct errmsg errmsg = {""};
    struct bytes secret = push_new_secret(L);
    token_hash(secret, hash);
    bindings_check(L, login_public_key(secret, key, &errmsg), &errmsg);
    push_bytes(L, bytes_of(hash, sizeof hash));
    push_bytes(L, bytes_of(key, sizeof key));
    return 3;
}

/* new_join_secret() -> secret, invitation hash. Exits on failure. */
static int core_new_join_secret(lua_State *L)
{
    uint8_t hash[TOKEN_HASH_BYTES];
    struct errmsg errmsg = {""};
    bindings_check(L, invitation_hash(push_new_secret(L), hash, &errmsg), &errmsg);
    push_bytes(L, bytes_of(hash, sizeof hash));
    return 2;
}

/* own_secret() -> the secret of the caller's token | nil */
static int core_own_secret(lua_State *L)
{
    const char *token = bindings_cli(L)->token;
    push_bytes(L, token != NULL ? token_secret(bytes_of_string(token)) : (struct bytes){0});
    return 1;
}

/* issue_certificate(name, directory, members, expires_ms?) -> exit code. Requires a token. */
static int core_issue_certificate(lua_State *L)
{
    const struct client_certificate_request request = {.name = luaL_checkstring(L, 1),
                                                       .expires_ms = luaL_optinteger(L, 4, 0)};
    const char *directory = luaL_checkstring(L, 2);
    const struct cli *cli = bindings_cli(L);
    luaL_argcheck(L, cli->token != NULL, 1, "there is no token");
    lua_pushinteger(
        L, certificates_issue(cli, &request, buffer_bytes(bindings_encode(L, 3)), directory));
    return 1;
}

/* permissions() -> array of { name, argument, help } */
static int core_permissions(lua_State *L)
{
    lua_newtable(L);
    for (int i = 0; permission_table[i].name != NULL; i++) {
        lua_newtable(L);
        bindings_set_text(L, "name", permission_table[i].name);
        bindings_set_text(L, "argument", permission_table[i].argument);
        bindings_set_text(L, "help", permission_table[i].help);
        lua_rawseti(L, -2, i + 1);
    }
    return 1;
}

/* overlaps_reserved_keys(prefix) -> boolean; see prefix_overlaps_reserved_keys() */
static int core_overlaps_reserved_keys(lua_State *L)
{
    size_t size;
    const char *prefix = luaL_checklstring(L, 1, &size);
    lua_pushboolean(L, prefix_overlaps_reserved_keys(bytes_of(prefix, size)));
    return 1;
}

/* may_write(permissions, protected_prefixes, key) -> boolean. The first two are lists of strings. */
static int core_may_write(lua_State *L)
{
    size_t size;
    const char *key = luaL_checklstring(L, 3, &size);
    struct user user = {.permissions = buffer_bytes(bindings_encode(L, 1))};
    user.protected_prefixes = buffer_bytes(bindings_encode(L, 2));
    lua_pushboolean(L, user_has_permission(&user, "write", bytes_of(key, size)));
    return 1;
}

/* write_private_file(path, contents) -> nil, or the reason for a failure */
static int core_write_private_file(lua_State *L)
{
    size_t size;
    const char *path = luaL_checkstring(L, 1), *contents = luaL_checklstring(L, 2, &size);
    struct errmsg errmsg = {""};
    const enum err e = output_file_write(path, bytes_of(contents, size), &errmsg);
    lua_pushstring(L, e != ERR_OK ? errmsg.text : NULL);
    return 1;
}

/* embedded_file(path) -> contents | nil. The path is relative to lua/. */
static int core_embedded_file(lua_State *L)
{
    push_bytes(L, embed_find(luaL_checkstring(L, 1)));
    return 1;
}

/* read_machine(path) -> source, name, version. Exits unless the file is a valid state machine. */
static int core_read_machine(lua_State *L)
{
    const char *path = luaL_checkstring(L, 1);
    struct buffer *source = value_buffer_push(L);
    struct machine_info info = {0};
    struct errmsg errmsg = {""}, reason = {""};
    bindings_check(L, read_file_or_stdin(path, MACHINE_SOURCE_BYTES_MAX, source, &errmsg), &errmsg);
    enum err e = machines_check(buffer_bytes(source), &info, &reason);
    if (e != ERR_OK) {
        err_format(&errmsg, e, "%s: %s", path, reason.text);
    }
    bindings_check(L, e, &errmsg);
    push_bytes(L, buffer_bytes(source));
    lua_pushstring(L, info.name);
    bindings_push_u64(L, info.version);
    return 3;
}

/* Appends { key, value } to the array on top of the stack if the key has the prefix at index 2. */
static void append_backup_item(void *ctx, struct bytes key, struct bytes value)
{
    lua_State *L = ctx;
    size_t size;
    const char *prefix = lua_tolstring(L, 2, &size);
    if (key.size < size || !bytes_equal(bytes_of(key.data, size), bytes_of(prefix, size))) {
        return;
    }
    lua_createtable(L, 0, 2);
    push_bytes(L, key);
    lua_setfield(L, -2, "key");
    bindings_push(L, value);
    lua_setfield(L, -2, "value");
    lua_rawseti(L, -2, luaL_len(L, -2) + 1);
}

/* read_backup(path, prefix) -> array of { key, value }, without the keys that have a lease. Exits
 * unless the file is an intact backup. */
static int core_read_backup(lua_State *L)
{
    const char *path = luaL_checkstring(L, 1);
    luaL_checkstring(L, 2); /* append_backup_item() reads the prefix from the stack. */
    struct paths_split place;
    if (!paths_split(path, &place) || place.name[0] == 0) {
        return bindings_exit(
            L, cli_usage_error(bindings_cli(L), "\"%s\" does not name a backup file", path));
    }
    struct posix_fs *fs;
    struct errmsg errmsg = {""};
    bindings_check(L, posix_fs_open_existing(place.directory, &fs, &errmsg), &errmsg);
    lua_newtable(L);
    enum err e = backup_each_key(posix_fs_port(fs), place.name, append_backup_item, L, &errmsg);
    posix_fs_close(fs);
    bindings_check(L, e, &errmsg);
    return 1;
}

/* update_member_offline(id, address, data_dir?, config_path?) -> exit code */
static int core_update_member_offline(lua_State *L)
{
    const struct offline_update update = {.name = luaL_checkstring(L, 1),
                                          .address = luaL_checkstring(L, 2),
                                          .data_dir = luaL_optstring(L, 3, NULL),
                                          .config_path = luaL_optstring(L, 4, NULL)};
    lua_pushinteger(L, members_update_offline(bindings_cli(L), &update));
    return 1;
}

const luaL_Reg bindings_admin_functions[] = {
    {"embedded_file", core_embedded_file},
    {"issue_certificate", core_issue_certificate},
    {"may_write", core_may_write},
    {"new_join_secret", core_new_join_secret},
    {"new_user_secret", core_new_user_secret},
    {"overlaps_reserved_keys", core_overlaps_reserved_keys},
    {"own_secret", core_own_secret},
    {"permissions", core_permissions},
    {"read_backup", core_read_backup},
    {"read_machine", core_read_machine},
    {"update_member_offline", core_update_member_offline},
    {"write_private_file", core_write_private_file},
    {NULL, NULL},
};
