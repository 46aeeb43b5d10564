/* Access to a loaded app: its Lua state, its version, and the errors that it may publish. */
#ifndef MK_SCRIPT_CORE_APP_H
#define MK_SCRIPT_CORE_APP_H

#include "script/core/host.h"

/* The names of the values of enum script_app_kind, followed by NULL. */
extern const char *const app_kind_names[];
const char *app_state_name(enum app_state state);
/* Returns the running app with this name, or NULL. */
struct app *app_find(const struct script_host *host, const char *name);

/* Calls fn in protected mode in the app's main state, with arg as a light userdata at index 1.
 * Results are discarded. If fn fails (usually for lack of memory), logs the error and returns
 * false. Must not be called from inside Lua. */
bool app_protect(struct app *app, lua_CFunction fn, void *arg);
/* Like app_protect(), for a function that starts a task for an event or a request. These arrive in
 * batches, and each attempt in a full heap would block all apps for a full collection. If a start
 * fails and live data fills the heap, later starts therefore fail at once, until a task of the app
 * has run or the current run of the host has ended. */
bool app_protect_start(struct app *app, lua_CFunction fn, void *arg);
/* A Lua function that returns the text of each file that the app has read so far, by path. */
int app_list_files(lua_State *L);

/* Returns true if the app is deployed, and exclusive work that it registers now is part of its
 * version; see is_declaring in struct task. */
bool app_is_declaring(const struct app *app);
/* Returns the version whose settings the app is applying, or else the running version. New hooks
 * and work belong to that version, and must be able to fail its trial. */
const struct script_version *app_newest_version(const struct app *app);
/* Returns a hash of all source that the app has loaded so far. */
uint64_t app_code_hash(const struct app *app);
/* Returns a hash of the app's configuration and of all source that it has loaded so far. */
uint64_t app_content_hash(const struct app *app);
/* Returns the version to show in the status. A local app has only a hash, which excludes modules
 * that it loaded after starting, so that the hash is the same on all nodes. */
struct script_version app_version(const struct app *app);

/* Records that the app has access to secrets. The arguments are the fields `secrets` and
 * `secret_values` of struct script_app. If `secrets` is NULL, the earlier ones stay in effect,
 * because an app can remember a value that is no longer in its configuration. */
void app_add_secrets(struct app *app, const char *secrets, struct bytes values);
/* Frees the secrets and the harmless errors of an app that is being freed. */
void app_drop_secrets(struct app *app);
/* Lets app_public_error() show `text` for each error that contains it. If is_partial is set, the
 * notice that the rest is withheld follows. Only the latest HARMLESS_ERRORS_MAX texts are kept. */
void app_mark_error_harmless(struct app *app, const char *text, bool is_partial);
/* Returns the text to store or publish for an error that the app's code produced. A script can
 * transform a secret in any way, so the whole text is replaced if the app has one. */
const char *app_public_error(const struct app *app, const char *message);
/* Replaces app->uncaught with copies of the arguments, which may be NULL. */
void app_set_uncaught(struct app *app, const char *message, const char *traceback);

#endif
