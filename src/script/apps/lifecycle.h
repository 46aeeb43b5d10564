/* Applications. Each app has its own Lua state. */
#ifndef MK_SCRIPT_APPS_LIFECYCLE_H
#define MK_SCRIPT_APPS_LIFECYCLE_H

#include "script/core/host.h"

/* Creates an app, compiles its script and schedules the main chunk. In APP_STAGED, the main chunk
 * is held until task_unhold(). Errors: see script_host_load(). */
enum err app_new(struct script_host *host, const struct script_app *spec, enum app_phase phase,
                 struct app **out, struct errmsg *errmsg);
/* Calls sources_are_current(), which can block on a file, in the name of the app. */
bool app_has_current_sources(const struct app *app, const struct script_app *spec);
/* Marks the app as running once its main chunk has blocked or returned. */
void app_mark_started(struct app *app);
/* Records a failure of the main chunk. traceback may be NULL. */
void app_mark_failed(struct app *app, const char *failure, const char *traceback);
/* Fails a running app that has used up its memory or CPU time, so that the app manager restarts it
 * without its saved state. reason can follow "because". Does nothing without a manager. */
void app_mark_exhausted(struct app *app, const char *reason, const struct task_location *at);
/* Gives an app the memory to stop its work. If it is exhausted, its successor, which may be NULL,
 * reports the restart for a while. */
void app_prepare_stop(struct app *app, struct app *successor);
/* Replaces app->uncaught with copies of the arguments, which may be NULL. */
void app_set_uncaught(struct app *app, const char *message, const char *traceback);
/* Records that the app has access to the secrets described by script_app.secrets. NULL has no
 * effect, because an app can remember a value that is no longer in its configuration. */
void app_add_secrets(struct app *app, const char *secrets, struct bytes values);
/* Lets app_public_error() show `text` for each error that contains it. If is_partial is set, the
 * notice that the rest is withheld follows. Only the latest HARMLESS_ERRORS_MAX texts are kept. */
void app_mark_error_harmless(struct app *app, const char *text, bool is_partial);
/* Returns the text to store or publish for an error that the app's code produced. A script can
 * transform a secret in any way, so the whole text is replaced if the app has one. */
const char *app_public_error(const struct app *app, const char *message);
/* Returns a hash of the app's configuration and of all source that it has loaded so far. */
uint64_t app_content_hash(const struct app *app);
/* Returns the version to show in the status. A local app has only a hash, which excludes modules
 * that it loaded after starting, so that the hash is the same on all nodes. */
struct script_version app_version(const struct app *app);
/* Returns true if the app is deployed, and exclusive work that it registers now is part of its
 * version; see is_declaring in struct task. */
bool app_is_declaring(const struct app *app);
/* Returns the version whose settings the app is applying, or else the one that it runs. New hooks
 * and work belong to that version, and must be able to fail its trial. */
const struct script_version *app_newest_version(const struct app *app);
/* The names of the values of enum script_app_kind, followed by NULL. */
extern const char *const app_kind_names[];
/* Returns the running app with this name, or NULL. */
struct app *app_find(const struct script_host *host, const char *name);
const char *app_state_name(enum app_state state);
/* Adds the app's failures and the problems that it has reported to out. */
void app_check_health(const struct app *app, struct problems *out);
/* Destroys the app's tasks and hooks and closes its Lua state. */
void app_free(struct app *app);

/* A Lua function that returns the text of each file that the app has read so far, by path. */
int app_list_files(lua_State *L);

#endif
