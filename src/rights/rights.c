#include "rights/rights.h"

#include <stdio.h>
#include <string.h>

#include "base/nearest.h"
#include "rights/internal.h"
#include "wire/reader.h"

const struct right_about rights_known[] = {
    {"admin", "", "everything: members, users, state machines, snapshots, scripts"},
    {"backup", "", "save the whole state, and so read all of it; with observe: moonkeeper backup"},
    {"observe", "", "status, members, events, hooks, metrics"},
    {"lead", "", "move leadership, and run programs for it (moonkeeper lead)"},
    {"programs", "",
     "read and write the keys that control bundled scripts: tasks*, cron/, worker/, notify/, "
     "backup/ and their custom prefixes"},
    {"read", "PREFIX", "keys of kv that begin so; \"\" is all of them"},
    {"write", "PREFIX", "read and write them; keys of bundled scripts and locks are read-only"},
    {"lock", "NAME", "the lock NAME and those below it (NAME/...), and raising their fences"},
    {"command", "MACHINE", "commands and queries of a state machine other than kv"},
    {"query", "MACHINE", "its queries"},
    {"route", "PATH", "HTTP paths of scripts that begin so"},
    {0},
};

/* ["admin"] */
static const char owner_rights[] = "\x91\xa5"
                                   "admin";
static const char anybody_rights[] = "\x96\xa7observe\xa4lead\xa5write\xa4lock\xa7"
                                     "command\xa5route";
const struct user user_owner = {
    .is_owner = true,
    .rights = {.data = (const uint8_t *)owner_rights, .size = sizeof owner_rights - 1}};
const struct user user_anybody = {
    .rights = {.data = (const uint8_t *)anybody_rights, .size = sizeof anybody_rights - 1}};
const struct user user_nobody = {0};

#define LOCKS "lock/"

/* ---- texts ---------------------------------------------------------------------------------- */

struct right {
    struct bytes word, argument;
};

static struct right right_of(struct bytes text)
{
    const uint8_t *space = text.size > 0 ? memchr(text.data, ' ', text.size) : NULL;
    if (space == NULL) {
        return (struct right){.word = text};
    }
    size_t size = (size_t)(space - text.data);
    return (struct right){.word = bytes_of(text.data, size),
                          .argument = bytes_of(space + 1, text.size - size - 1)};
}

static bool begins(struct bytes text, struct bytes prefix)
{
    return prefix.size == 0 ||
           (text.size >= prefix.size && memcmp(text.data, prefix.data, prefix.size) == 0);
}

static bool begins_with(struct bytes text, const char *prefix)
{
    return begins(text, bytes_of_string(prefix));
}

enum err right_check(const char *right, struct why *why)
{
    const char *names[32];
    char word[64];
    size_t count = 0;
    struct right given = right_of(bytes_of_string(right));
    for (const struct right_about *r = rights_known; r->name != NULL; r++) {
        names[count++] = r->name;
        if (bytes_is(given.word, r->name)) {
            return *r->argument != 0 || given.argument.data == NULL
                       ? ERR_OK
                       : err_why(why, ERR_INVALID, "the right %s has nothing behind it", r->name);
        }
    }
    snprintf(word, sizeof word, "%.*s", (int)given.word.size, (const char *)given.word.data);
    const char *nearest = nearest_name(word, names, count);
    return err_why(why, ERR_INVALID, "there is no right \"%s\"%s%s", word,
                   nearest != NULL ? "; did you mean " : "", nearest != NULL ? nearest : "");
}

/* ---- one right and what is wanted ----------------------------------------------------------- */

/* Is it "NAME/..."? All is below no name. */
static bool is_below(struct bytes text, struct bytes name)
{
    return name.size == 0 ||
           (text.size > name.size && begins(text, name) && text.data[name.size] == '/');
}

/* Returns true if matches(text, prefix) holds for any prefix that requires "programs". The default
 * prefixes are always protected, so records cannot be planted before a script is enabled. */
static bool match_protected(const struct user *u, struct bytes text,
                            bool (*matches)(struct bytes text, struct bytes prefix))
{
    static const char *const defaults[] = {"tasks", "cron/", "worker/", "notify/", "backup/"};
    for (size_t i = 0; i < sizeof defaults / sizeof *defaults; i++) {
        if (matches(text, bytes_of_string(defaults[i]))) {
            return true;
        }
    }
    struct reader r = reader_of(u->protected_prefixes);
    uint32_t count = u->protected_prefixes.size > 0 ? read_array(&r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        if (matches(text, read_str_or_bin(&r, SIZE_MAX))) {
            return true;
        }
    }
    return false;
}

static bool is_protected(const struct user *u, struct bytes key)
{
    return match_protected(u, key, begins);
}

static bool is_proper_prefix(struct bytes start, struct bytes whole)
{
    return start.size < whole.size && begins(whole, start);
}

static bool covers_key(const struct user *u, const struct right *given, bool writes,
                       struct bytes key)
{
    if (bytes_is(given->word, "programs")) {
        return is_protected(u, key);
    }
    if (bytes_is(given->word, "lock")) { /* its tickets are lock/NAME/<index> */
        return begins_with(key, LOCKS) &&
               is_below(bytes_of(key.data + strlen(LOCKS), key.size - strlen(LOCKS)),
                        given->argument);
    }
    if (writes && (is_protected(u, key) || begins_with(key, LOCKS))) {
        return false;
    }
    return (bytes_is(given->word, "write") || (!writes && bytes_is(given->word, "read"))) &&
           begins(key, given->argument);
}

bool right_is_guarded_below(const struct user *u, struct bytes prefix)
{
    return match_protected(u, prefix, is_proper_prefix) || begins(bytes_of_string(LOCKS), prefix);
}

static bool is_admin_machine(struct bytes machine)
{
    return bytes_is(machine, RIGHTS_USERS_MACHINE) || bytes_is(machine, RIGHTS_QUOTA_MACHINE);
}

static bool covers_machine(const struct right *given, const char *word, struct bytes machine)
{
    return (bytes_is(given->word, "command") || bytes_is(given->word, word)) &&
           !is_admin_machine(machine) &&
           (given->argument.size == 0 || bytes_equal(given->argument, machine));
}

static bool covers(const struct user *u, const struct right *given, const char *word,
                   struct bytes argument)
{
    if (bytes_is(given->word, "admin") || strcmp(word, "any") == 0) {
        return true;
    }
    if (strcmp(word, "read") == 0 || strcmp(word, "write") == 0) {
        return covers_key(u, given, strcmp(word, "write") == 0, argument);
    }
    if (strcmp(word, "command") == 0 || strcmp(word, "query") == 0) {
        return covers_machine(given, word, argument);
    }
    if (!bytes_is(given->word, word)) {
        return false;
    }
    return strcmp(word, "lock") == 0
               ? bytes_equal(argument, given->argument) || is_below(argument, given->argument)
               : begins(argument, given->argument);
}

bool user_has(const struct user *u, const char *word, struct bytes argument)
{
    if (u->is_owner) {
        return true;
    }
    struct reader r = reader_of(u->rights);
    uint32_t count = u->rights.size > 0 ? read_array(&r) : 0;
    for (uint32_t i = 0; i < count; i++) {
        struct right given = right_of(read_str_or_bin(&r, SIZE_MAX));
        if (r.err == ERR_OK && covers(u, &given, word, argument)) {
            return true;
        }
    }
    return false;
}

bool user_has_some(const struct user *u, const char *word)
{
    struct reader r = reader_of(u->rights);
    uint32_t count = u->rights.size > 0 ? read_array(&r) : 0;
    bool found = false;
    for (uint32_t i = 0; i < count; i++) {
        struct right given = right_of(read_str_or_bin(&r, SIZE_MAX));
        found = found || bytes_is(given.word, word) || bytes_is(given.word, "admin");
    }
    return found;
}

bool user_is_read_only(const struct user *u)
{
    return !u->is_owner && !user_has_some(u, "write") && !user_has_some(u, "lock") &&
           !user_has_some(u, "command") && !user_has_some(u, "programs");
}

/* ---- refusals ------------------------------------------------------------------------------- */

/* The right that would do, where that is another one than what was looked for: for a ticket, for
 * keys that make nodes run programs, for the list of users. */
static struct right nameable(const struct user *u, const char *word, struct bytes argument)
{
    if (strcmp(word, "write") == 0 && begins_with(argument, LOCKS)) {
        struct bytes lock = bytes_of(argument.data + strlen(LOCKS), argument.size - strlen(LOCKS));
        const uint8_t *slash = lock.size > 0 ? memrchr(lock.data, '/', lock.size) : NULL;
        lock.size = slash != NULL ? (size_t)(slash - lock.data) : lock.size;
        return (struct right){.word = bytes_of_string("lock"), .argument = lock};
    }
    if (strcmp(word, "write") == 0 && is_protected(u, argument)) {
        return (struct right){.word = bytes_of_string("programs")};
    }
    if (strcmp(word, "admin") == 0 || is_admin_machine(argument)) {
        return (struct right){.word = bytes_of_string("admin")};
    }
    return (struct right){.word = bytes_of_string(word), .argument = argument};
}

enum err user_require(const struct user *u, const char *word, struct bytes argument,
                      struct why *why)
{
    enum { SHOWN_MAX = 200 };
    if (user_has(u, word, argument)) {
        return ERR_OK;
    }
    if (u->rights.size == 0) {
        return err_why(why, ERR_DENIED,
                       "this node wants a token; moonkeeper users add, on its host, makes one");
    }
    struct right missing = nameable(u, word, argument);
    size_t size = missing.argument.size < SHOWN_MAX ? missing.argument.size : SHOWN_MAX;
    return err_why(why, ERR_DENIED, "%s%.*s%s needs the right \"%.*s%s%.*s\"",
                   u->name.size > 0 ? "user \"" : "this", (int)u->name.size,
                   (const char *)u->name.data, u->name.size > 0 ? "\"" : "", (int)missing.word.size,
                   (const char *)missing.word.data, size > 0 ? " " : "", (int)size,
                   (const char *)missing.argument.data);
}

enum err user_require_right(const struct user *u, const char *right, struct why *why)
{
    char word[16];
    struct right wanted = right_of(bytes_of_string(right));
    snprintf(word, sizeof word, "%.*s", (int)wanted.word.size, (const char *)wanted.word.data);
    return user_require(u, word, wanted.argument, why);
}

enum err user_may_ask(const struct user *u, const struct machine_question *q, struct why *why)
{
    if (user_has(u, "admin", (struct bytes){0})) {
        return ERR_OK;
    }
    enum err e = user_require(u, "any", (struct bytes){0}, why);
    return e != ERR_OK ? e
           : bytes_is(q->machine, "kv")
               ? kv_check(u, q, why)
               : user_require(u, q->is_query ? "query" : "command", q->machine, why);
}
