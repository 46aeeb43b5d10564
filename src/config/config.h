/* Node configuration: a Lua file that returns a table, validated against a schema.
 *
 * The file runs in an empty environment with instruction and memory limits. The precedence is flag
 * > environment > file > default:
 *
 *   config_load(path, &c, &errmsg);              // defaults, then the file
 *   config_set(&c, "data_dir", value, &errmsg);  // environment, then flags
 *   config_check(&c, &errmsg);                   // derive and validate
 *
 * Times are in milliseconds. Paths are relative to the working directory. Addresses are parsed by
 * the listeners. Error messages name the file and the setting. */
#ifndef MK_CONFIG_CONFIG_H
#define MK_CONFIG_CONFIG_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "wire/membership.h"

enum {
    CONFIG_MEMBERS_MAX = RAFT_MEMBERS_MAX,
    CONFIG_APPS_MAX = 64,
    CONFIG_SECRET_BYTES_MIN = 16,
    /* An entry must fit in one frame together with other entries. */
    CONFIG_PROPOSAL_BYTES_MAX = 2 << 20,
};

struct config_member {
    char *id;
    char *peer;   /* Peer address. */
    char *client; /* Client address, or NULL. */
};

struct config_app {
    char *name;           /* config_check() defaults this to the script name. */
    char *script;         /* path, or "bundled:NAME" */
    char *lua_path;       /* Additional search path in package.path format, or NULL. */
    struct buffer config; /* MessagePack map: the app's mk.config */
};

/* Each field is described by the help text of its setting in schema.c. */
struct config_limits {
    uint64_t proposal_bytes;
    uint64_t pending; /* Maximum pending proposals and reads. */
    uint64_t history_bytes;
    uint64_t range_bytes;
    uint64_t client_bytes;
    uint64_t cache_bytes; /* log kept in memory for followers */
    uint64_t segment_bytes;
    uint64_t clients, http_clients; /* connections */
    uint64_t public_body_bytes;
    uint64_t script_memory_bytes;
    uint64_t script_budget_ms;
};

/* Addresses at which other hosts reach the listeners; NULL derives one from the listen address. */
struct config_advertise {
    char *peer;
    char *client;
    char *http;
};

/* See struct node_snapshot_options. */
struct config_snapshot {
    uint64_t entries;
    uint64_t bytes;
    uint64_t apply_ms;
    uint64_t keep_entries;
    uint64_t keep_bytes;
    uint64_t hold_bytes;
};

/* Must be zeroed before config_load(). Owns its strings. All fields except path and address are
 * settings, which are described in schema.c. */
struct config {
    char *path;    /* Configuration file path. */
    char *cluster; /* If NULL, set cluster and id from the data directory before config_check(). */
    char *id;
    struct config_member *members;
    uint32_t members_count;
    char *peer;       /* Peer listen address. */
    char *host;       /* Advertised host; NULL uses the listen address. */
    char *address;    /* Advertised peer address (derived). */
    char *client;     /* Client listen address. */
    char *http;       /* HTTP listen address, or NULL if disabled. */
    char *http_names; /* Additional accepted host names, space-separated, or NULL. */
    char *http_proxy; /* Proxy settings for scripts; NULL uses the environment. */
    char *https_proxy;
    char *no_proxy;
    char *secret;      /* Shared bootstrap secret, or NULL. */
    char *secret_file; /* These three settings are described in cli/admin/first_start.h. */
    char *bootstrap_until;
    char *join_token_file;
    char *tls_certificate; /* HTTPS certificate and key files; NULL uses generated ones. */
    char *tls_key;
    char *tls_client_ca; /* CA file for client certificates, or NULL. */
    bool tls_loopback;   /* Use TLS on loopback addresses too. */
    char *data_dir;
    uint64_t election_min_ms;
    uint64_t election_max_ms;
    uint64_t heartbeat_ms;
    uint64_t stall_tolerance_ms;
    uint64_t disk_timeout_ms;
    uint64_t stop_ms; /* Graceful shutdown timeout. */
    bool prevote;
    bool check_quorum;
    bool fast_failover;
    bool insecure;     /* allow listening on non-loopback addresses without TLS or tokens */
    bool tokens;       /* Require tokens on loopback addresses too. */
    bool open_metrics; /* Serve metrics without requiring a token. */
    bool core_dumps;   /* Core dumps delay failover. */
    char *log_level;
    char *log_format; /* If NULL, the format is console on a terminal and logfmt otherwise. */
    struct config_advertise advertise;
    struct config_limits limits;
    struct config_snapshot snapshot;
    struct config_app *apps;
    uint32_t apps_count;
    bool deployed_apps;
    bool app_console;
    bool event_history;
};

/* Loads the defaults and then the file. Errors: NOT_FOUND, IO, INVALID. */
enum err config_load(const char *path, struct config *out, struct errmsg *errmsg);
/* Like config_load(), but reads from text. path is used only in messages. */
enum err config_load_text(const char *path, struct bytes text, struct config *out,
                          struct errmsg *errmsg);
/* Initializes out with the defaults. path is used only in messages. */
void config_defaults(const char *path, struct config *out);
/* Like config_load(), but required settings may be left to a later config_overlay(). */
enum err config_load_partial(const char *path, struct config *out, struct errmsg *errmsg);
/* Merges another file into c, overriding settings and appending apps. All settings are optional. */
enum err config_overlay(const char *path, struct config *c, struct errmsg *errmsg);
enum err config_overlay_text(const char *path, struct bytes text, struct config *c,
                             struct errmsg *errmsg);
/* Frees a configuration, which may be zeroed or partially loaded. */
void config_close(struct config *c);
/* Returns true, and sets *template, if a template in lua_path lacks a "?" and would therefore match
 * every module name. lua_path may be NULL. */
bool config_lua_path_is_invalid(const char *lua_path, struct bytes *template);

/* Overrides a setting with a flag or environment value. Errors: NOT_FOUND, INVALID. */
enum err config_set(struct config *c, const char *key, const char *value, struct errmsg *errmsg);
/* config_flag() gets the i-th key accepted by config_set(), or returns false if i is out of
 * range. */
enum { CONFIG_FLAG_MAX = 32 };
bool config_flag(unsigned i, char out[CONFIG_FLAG_MAX]);

/* Computes derived values and validates the configuration. Errors: INVALID. */
enum err config_check(struct config *c, struct errmsg *errmsg);

/* Returns the end of a sentence about the path if it probably names another directory than the user
 * means, where a node would start without its data. Otherwise, returns NULL. */
const char *config_find_data_dir_mistake(const char *path);

/* Appends text as a Lua string literal, for a generated configuration. */
void config_add_quoted(struct buffer *out, const char *text);

/* Returns true for a wildcard listen address, which cannot be advertised to peers. */
bool config_is_wildcard_address(const char *address);

/* Validates only the timing settings. Errors: INVALID. */
enum err config_check_times(const struct config *c, struct errmsg *errmsg);

/* config_changes() lists the settings, other than apps, that differ between two validated
 * configurations. */
enum { CONFIG_CHANGES_MAX = 64 };
uint32_t config_changes(const struct config *a, const struct config *b,
                        const char *names[CONFIG_CHANGES_MAX]);

/* Gets the initial members, which need not include this node. */
void config_membership(const struct config *c, struct membership *out);

#endif
