#include "node/config_schema.h"

#include <stdlib.h>
#include <string.h>

#include "node/config.h"

/* A setting at a member of OF, the struct that a table is about; its kind, what it is for, and more
 * fields of struct setting. */
#define SETTING(name, type, member, words, ...)                                             \
    {                                                                                       \
        .key = name, .kind = SETTING_##type, .offset = offsetof(OF, member), .help = words, \
        __VA_ARGS__                                                                         \
    }
#define GROUP(name, table, words, ...)                                                    \
    {                                                                                     \
        .key = name, .kind = SETTING_GROUP, .settings = table, .help = words, __VA_ARGS__ \
    }
#define END         \
    {               \
        .key = NULL \
    }

#define OF struct config_member
static const struct setting member_settings[] = {
    SETTING("id", TEXT, id, "its name", .required = true),
    SETTING("peer", TEXT, peer, "where the other nodes reach it", .required = true),
    SETTING("client", TEXT, client, "where clients reach it"),
    END,
};
#undef OF

#define OF struct config_app
static const struct setting app_settings[] = {
    SETTING("name", TEXT, name, "that of the script, if it has no other"),
    SETTING("script", TEXT, script,
            "a file, or \"bundled:NAME\" for one that comes with moonkeeper", .required = true),
    SETTING("lua_path", TEXT, lua_path,
            "where require looks for Lua files after the script's own folder, as package.path"),
    SETTING("config", DATA, config, "what mk.config reads"),
    END,
};
#undef OF

#define OF struct config
static const struct setting log_settings[] = {
    SETTING("level", TEXT, log_level, "debug, info, warn, error or off", .def = "\"info\"",
            .is_flag = true),
    SETTING("format", TEXT, log_format,
            "console, logfmt or json; unless stated: console on a terminal, else logfmt",
            .is_flag = true),
    END,
};

#define LARGE (INT64_C(1) << 48)

static const struct setting snapshot_settings[] = {
    SETTING("entries", WHOLE, snapshot.entries,
            "take one when the log has grown by so many entries; 0: not for that reason",
            .def = "200000", .max = LARGE, .simulated = true),
    SETTING("bytes", WHOLE, snapshot.bytes, "or by so many bytes", .def = "67108864", .max = LARGE,
            .simulated = true),
    SETTING("apply_ms", WHOLE, snapshot.apply_ms,
            "or when it took so long to apply it: a restart does it again; 0: not for that reason",
            .def = "2000", .max = LARGE),
    SETTING("keep_entries", WHOLE, snapshot.keep_entries,
            "so many entries before it stay in the log, for nodes that were away for a moment",
            .def = "10000", .max = LARGE, .simulated = true),
    SETTING("hold_bytes", WHOLE, snapshot.hold_bytes,
            "at most so many more stay while a follower or a commit hook still reads them",
            .def = "67108864", .max = LARGE, .simulated = true),
    END,
};

static const struct setting limits_settings[] = {
    SETTING("proposal_bytes", WHOLE, limits.proposal_bytes, "of one command", .def = "1048576",
            .min = 1024, .max = CONFIG_PROPOSAL_BYTES_MAX, .simulated = true),
    SETTING("pending", WHOLE, limits.pending, "commands and reads that wait for an answer",
            .def = "65536", .min = 16, .max = 1 << 24, .simulated = true),
    SETTING("cache_bytes", WHOLE, limits.cache_bytes, "of the log, kept in memory for followers",
            .def = "16777216", .min = 64 << 10, .max = INT64_C(1) << 36, .simulated = true),
    SETTING("segment_bytes", WHOLE, limits.segment_bytes, "of one file of the log",
            .def = "8388608", .min = 64 << 10, .max = 1 << 30, .simulated = true),
    SETTING("clients", WHOLE, limits.clients,
            "connections; fewer if the limit of open files (ulimit -n) is low", .def = "1024",
            .min = 1, .max = 1 << 16),
    SETTING("public_body_bytes", WHOLE, limits.public_body_bytes,
            "maximum HTTP request body size without a token, where tokens are required",
            .def = "8192", .min = 1024, .max = 1 << 20),
    SETTING("script_memory_bytes", WHOLE, limits.script_memory_bytes, "of each application",
            .def = "67108864", .min = 1 << 20, .max = INT64_C(1) << 36, .simulated = true),
    SETTING("script_budget_ms", WHOLE, limits.script_budget_ms,
            "processor time of a task between two waits", .def = "100", .min = 1, .max = 60000,
            .simulated = true),
    END,
};

static const struct setting tls_settings[] = {
    SETTING("certificate", TEXT, tls_certificate,
            "a PEM file for HTTP clients, with the certificates that lead to an authority; it is "
            "read again when it changes; unless stated: one that the node makes"),
    SETTING("key", TEXT, tls_key, "the file with its private key"),
    SETTING("loopback", TRUTH, tls_loopback,
            "speak TLS also on addresses that only this machine reaches", .def = "false"),
    END,
};

const struct setting config_schema[] = {
    SETTING("cluster", TEXT, cluster,
            "the name of the cluster; unless stated: that of the data directory"),
    SETTING("id", TEXT, id, "the name of this node; unless stated: that of the data directory",
            .is_flag = true),
    SETTING("members", LIST, members,
            "whom a new data directory is to found a cluster with, the same list on all of them; "
            "later the log says who is a member, and this counts no more",
            .max = CONFIG_MEMBERS_MAX, .settings = member_settings,
            .count_offset = offsetof(OF, members_count), .size = sizeof(struct config_member)),
    SETTING("peer", TEXT, peer,
            "where this node listens for the others; unless stated: as its entry in members says",
            .is_flag = true),
    SETTING("host", TEXT, host,
            "the name or address by which others reach it, if not the one that it listens on",
            .is_flag = true),
    SETTING("client", TEXT, client,
            "where this node listens for clients; unless stated: as its entry in members says",
            .is_flag = true),
    SETTING("http", ADDRESS, http, "where it listens for HTTP; \"off\": nowhere",
            .def = "\"127.0.0.1:7119\"", .is_flag = true),
    SETTING("http_names", NAMES, http_names,
            "names under which HTTP clients may know it, beside its addresses and its host's name",
            .max = 64),
    SETTING("http_proxy", TEXT, http_proxy,
            "for HTTP requests of scripts; unless stated: the environment's"),
    SETTING("https_proxy", TEXT, https_proxy, "the same for https"),
    SETTING("no_proxy", TEXT, no_proxy, "hosts that are reached without a proxy; \"*\": all"),
    SETTING("data_dir", TEXT, data_dir,
            "the directory of its log, snapshots and identity; required here or as a flag",
            .is_flag = true),
    SETTING("election_ms", SPAN, election_min_ms,
            "a follower that hears nothing for a random time between the two stands for election",
            .def = "{ 150, 170 }", .min = 1, .max = 3600000, .simulated = true),
    SETTING("heartbeat_ms", WHOLE, heartbeat_ms,
            "how often the leader is heard; a third of election_ms or less", .def = "50", .min = 1,
            .max = 60000, .simulated = true),
    SETTING("stop_ms", WHOLE, stop_ms, "a planned stop takes at most this long", .def = "10000",
            .max = 3600000),
    SETTING("prevote", TRUTH, prevote,
            "ask the others before standing for election; without it the times of election_ms "
            "spread to twice the first",
            .def = "true", .simulated = true),
    SETTING("check_quorum", TRUTH, check_quorum, "a leader that reaches no majority steps down",
            .def = "true", .simulated = true),
    SETTING("fast_failover", TRUTH, fast_failover,
            "elect anew at once when a guardian proves that the leader's process is dead",
            .def = "true", .simulated = true),
    SETTING("insecure", TRUTH, insecure,
            "listen on addresses that other machines reach, without TLS and tokens", .def = "false",
            .is_flag = true),
    SETTING("tokens", TRUTH, tokens,
            "ask for tokens on loopback too, not only where other machines can connect",
            .def = "false"),
    SETTING("open_metrics", TRUTH, open_metrics, "/metrics needs no token", .def = "false"),
    SETTING("core_dumps", TRUTH, core_dumps,
            "let the kernel write core files, which delays the death of a node", .def = "false"),
    SETTING("secret", TEXT, secret,
            "the same long random text on all first members: by it they know each other when they "
            "found the cluster, where other machines reach them; later it does not matter"),
    GROUP("tls", tls_settings, "how clients are spoken to where other machines reach the node"),
    GROUP("log", log_settings, "log lines"),
    GROUP("limits", limits_settings, "what a node takes in", .simulated = true),
    GROUP("snapshot", snapshot_settings, "when the state is saved, and what stays of the log",
          .simulated = true),
    SETTING("apps", LIST, apps, "scripts; each runs in a Lua state of its own",
            .max = CONFIG_APPS_MAX, .settings = app_settings,
            .count_offset = offsetof(OF, apps_count), .size = sizeof(struct config_app),
            .adds = true),
    END,
};
#undef OF

/* ---- what follows from it ------------------------------------------------------------------- */

static uint32_t list_count(const struct setting *s, const void *object)
{
    uint32_t count;
    memcpy(&count, (const char *)object + s->count_offset, sizeof count);
    return count;
}

static void close_list(const struct setting *s, void *object)
{
    char **elements = setting_member(s, object);
    for (uint32_t i = 0; i < list_count(s, object); i++) {
        settings_close(s->settings, *elements + i * s->size);
    }
    free(*elements);
    *elements = NULL;
    memset((char *)object + s->count_offset, 0, sizeof(uint32_t));
}

void setting_close(const struct setting *s, void *object)
{
    switch (s->kind) {
    case SETTING_TEXT:
    case SETTING_ADDRESS:
    case SETTING_NAMES: {
        char **text = setting_member(s, object);
        free(*text);
        *text = NULL;
        break;
    }
    case SETTING_GROUP:
        settings_close(s->settings, object);
        break;
    case SETTING_LIST:
        close_list(s, object);
        break;
    case SETTING_DATA:
        buffer_close(setting_member(s, object));
        break;
    default:
        break;
    }
}

void settings_close(const struct setting *settings, void *object)
{
    for (const struct setting *s = settings; s->key != NULL; s++) {
        setting_close(s, object);
    }
}

static bool all_same(const struct setting *settings, const void *a, const void *b)
{
    bool same = true;
    for (const struct setting *s = settings; s->key != NULL && same; s++) {
        same = setting_is_same(s, a, b);
    }
    return same;
}

static bool is_same_text(const char *a, const char *b)
{
    return a == NULL || b == NULL ? a == b : strcmp(a, b) == 0;
}

bool setting_is_same(const struct setting *s, const void *a, const void *b)
{
    const void *x = setting_value(s, a), *y = setting_value(s, b);
    switch (s->kind) {
    case SETTING_TEXT:
    case SETTING_ADDRESS:
    case SETTING_NAMES:
        return is_same_text(*(char *const *)x, *(char *const *)y);
    case SETTING_TRUTH:
        return *(const bool *)x == *(const bool *)y;
    case SETTING_WHOLE:
        return memcmp(x, y, sizeof(uint64_t)) == 0;
    case SETTING_SPAN:
        return memcmp(x, y, 2 * sizeof(uint64_t)) == 0;
    case SETTING_GROUP:
        return all_same(s->settings, a, b);
    case SETTING_DATA:
        return bytes_equal(buffer_bytes(x), buffer_bytes(y));
    case SETTING_LIST:
        break;
    }
    bool same = list_count(s, a) == list_count(s, b);
    for (uint32_t i = 0; same && i < list_count(s, a); i++) {
        same =
            all_same(s->settings, *(char *const *)x + i * s->size, *(char *const *)y + i * s->size);
    }
    return same;
}
