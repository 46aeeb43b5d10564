/* Command-line parsing. */
#include <ctype.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/assert.h"
#include "base/match.h"
#include "base/nearest.h"
#include "cli/cli.h"
#include "cli/client/credentials.h"
#include "cli/help.h"
#include "config/config.h"

enum { FLAGS_MAX = 48, VARIABLE_MAX = 64 };

/* Subcommand and global flags, with storage for the global flag values. */
struct parser {
    struct cli *cli;
    const struct usage *usage;
    struct flag flags[FLAGS_MAX]; /* the usage's flags, followed by the global ones */
    size_t flags_count;
    bool is_given[FLAGS_MAX]; /* on the command line */
    const char *output, *timeout, *color, *keys, *token_file;
    bool help;
};

static void add_flags(struct parser *p, const struct flag *flags, size_t count)
{
    ASSERT(p->flags_count + count <= FLAGS_MAX);
    for (size_t i = 0; i < count; i++) {
        p->flags[p->flags_count++] = flags[i];
    }
}

static void add_global_flags(struct parser *p)
{
    struct cli *cli = p->cli;
    const struct flag global[] = {
        {"endpoints", 'e', "HOST:PORT,...", "node client addresses, tried in order",
         &cli->endpoints, NULL},
        {"keys", 0, "HASH,...", "use TLS and trust only these node key hashes", &p->keys, NULL},
        {"token-file", 0, "FILE", "authentication token file (or set MOONKEEPER_TOKEN)",
         &p->token_file, NULL},
        {"output", 'o', "FORMAT", "table, json, or simple (bare values)", &p->output, NULL},
        {"timeout", 0, "TIME", "request timeout, e.g. 500ms or 5s", &p->timeout, NULL},
        {"log-level", 0, "LEVEL", "minimum log level: debug, info, warn, error or off",
         &cli->log_level, NULL},
        {"log-format", 0, "FORMAT", "console, logfmt or json", &cli->log_format, NULL},
        {"color", 0, "WHEN", "auto (on a terminal), always or never", &p->color, NULL},
        {"help", 'h', NULL, "show this help", NULL, &p->help},
    };
    add_flags(p, global, sizeof global / sizeof global[0]);
}

/* ---- environment variables ------------------------------------------------------------------- */

/* Formats the name of the variable for a flag or a setting. Returns name. */
static const char *format_variable(const char *key, char name[VARIABLE_MAX])
{
    size_t at = (size_t)snprintf(name, VARIABLE_MAX, "MOONKEEPER_");
    for (const char *c = key; *c != 0 && at + 1 < VARIABLE_MAX; c++) {
        name[at++] = *c == '-' ? '_' : (char)toupper((unsigned char)*c);
    }
    name[at] = 0;
    return name;
}

const char *cli_getenv(const char *key)
{
    char name[VARIABLE_MAX];
    const char *value = getenv(format_variable(key, name));
    return value != NULL && *value != 0 ? value : NULL;
}

/* Flags whose variables moonkeeper gives to programs with another meaning. For example,
 * MOONKEEPER_NODE is the node that runs the program, and MOONKEEPER_HTTP is an address that is
 * already in use. tests/lint/variables.py checks that the list is complete. */
static const char *const flags_without_variable[] = {"fence", "http",     "lock",
                                                     "node",  "watchdog", NULL};

static bool ignores_environment(const struct cli *cli, const struct flag *f)
{
    const bool is_hidden = f->help == NULL, takes_value = f->value != NULL;
    if (is_hidden || !takes_value) {
        return true;
    }
    /* MOONKEEPER_CONFIG names the configuration of a node, not the settings of an app. */
    return is_one_of(bytes_of_string(f->name), flags_without_variable) ||
           (strcmp(f->name, "config") == 0 &&
            strncmp(cli->subcommand, "apps ", strlen("apps ")) == 0);
}

/* Returns true if a container runtime set the variable to describe a service named "moonkeeper".
 * Kubernetes and Docker links set MOONKEEPER_PORT=tcp://IP:PORT, and Docker links also set
 * MOONKEEPER_NAME=/CONTAINER/ALIAS. */
static bool is_service_link(const struct flag *f, const char *value)
{
    return (strcmp(f->name, "port") == 0 && strstr(value, "://") != NULL) ||
           (strcmp(f->name, "name") == 0 && value[0] == '/');
}

/* Runs before the flags are parsed, so a variable overrides a default and a flag overrides both. */
static void read_environment(struct parser *p)
{
    for (size_t i = 0; i < p->flags_count; i++) {
        const struct flag *f = &p->flags[i];
        const char *value = cli_getenv(f->name);
        if (value != NULL && !ignores_environment(p->cli, f) && !is_service_link(f, value)) {
            *f->value = value;
        }
    }
}

/* ---- flags ----------------------------------------------------------------------------------- */

static int report_unknown_flag(const struct parser *p, const char *text, size_t size)
{
    const char *names[FLAGS_MAX];
    size_t names_count = 0;
    for (size_t i = 0; i < p->flags_count; i++) {
        if (p->flags[i].help != NULL) {
            names[names_count++] = p->flags[i].name;
        }
    }
    char word[64];
    snprintf(word, sizeof word, "%.*s", (int)size, text);
    const char *nearest = nearest_name(word, names, names_count);
    if (nearest != NULL) {
        return cli_usage_error(p->cli,
                               "unknown flag --%s; did you mean --%s? See moonkeeper %s --help",
                               word, nearest, p->cli->subcommand);
    }
    return cli_usage_error(p->cli, "unknown flag --%s; see moonkeeper %s --help", word,
                           p->cli->subcommand);
}

static const struct flag *find_flag(const struct parser *p, const char *name, size_t size)
{
    for (size_t i = 0; i < p->flags_count; i++) {
        if (strlen(p->flags[i].name) == size && strncmp(p->flags[i].name, name, size) == 0) {
            return &p->flags[i];
        }
    }
    return NULL;
}

static const struct flag *find_short_flag(const struct parser *p, char letter)
{
    for (size_t i = 0; i < p->flags_count; i++) {
        if (p->flags[i].letter == letter) {
            return &p->flags[i];
        }
    }
    return NULL;
}

static int set_flag(struct parser *p, const struct flag *f, const char *value)
{
    if (f->value_name == NULL && value != NULL) {
        return cli_usage_error(p->cli, "--%s takes no value", f->name);
    }
    if (f->value_name != NULL && value == NULL) {
        return cli_usage_error(p->cli, "--%s requires a value: %s", f->name, f->value_name);
    }
    bool *is_given = &p->is_given[f - p->flags];
    if (value != NULL && *is_given && !is_one_of(bytes_of_string(f->name), p->usage->repeatable)) {
        return cli_usage_error(p->cli, "--%s takes one value and cannot be repeated", f->name);
    }
    *is_given = true;
    bool is_own = f < p->flags + p->usage->flags_count; /* not a global flag */
    if (is_own && p->usage->rejects_empty && value != NULL && *value == 0) {
        return cli_usage_error(p->cli, "--%s must not be empty", f->name);
    }
    if (f->present != NULL) {
        *f->present = true;
    }
    if (value != NULL) {
        *f->value = value;
    }
    if (p->usage->on_flag != NULL && is_own) {
        p->usage->on_flag(p->usage->on_flag_ctx, f->name, value);
    }
    return EXIT_OK;
}

/* Parses the flag at argv[*at], whose value may be attached, as in --name=VALUE and -nVALUE.
 * If the value is the next argument instead, advances *at to it. */
static int parse_flag(struct parser *p, int argc, char **argv, int *at)
{
    char *text = argv[*at];
    const struct flag *f;
    const char *value = NULL;
    if (text[1] == '-') {
        const char *name = text + 2;
        size_t size = strcspn(name, "=");
        f = find_flag(p, name, size);
        if (f == NULL) {
            return report_unknown_flag(p, name, size);
        }
        value = name[size] == '=' ? name + size + 1 : NULL;
    } else {
        f = find_short_flag(p, text[1]);
        if (f == NULL) {
            return cli_usage_error(p->cli, "unknown flag -%c; see moonkeeper %s --help", text[1],
                                   p->cli->subcommand);
        }
        value = text[2] != 0 ? text + 2 : NULL;
    }
    if (f->value_name != NULL && value == NULL && *at + 1 < argc) {
        value = argv[++*at];
    }
    return set_flag(p, f, value);
}

/* ---- global flags ---------------------------------------------------------------------------- */

static int set_trusted_keys(struct cli *cli, const char *keys)
{
    static struct tls_hashes trusted; /* lives until process exit */
    struct errmsg errmsg = {""};
    tls_hashes_close(&trusted);
    if (tls_hashes_add(&trusted, keys, &errmsg) != ERR_OK) {
        return cli_usage_error(cli, "--keys: %s", errmsg.text);
    }
    cli->trusted = &trusted;
    return EXIT_OK;
}

static void export_if_set(const char *name, const char *value)
{
    if (value != NULL) {
        setenv(name, value, 1);
    }
}

/* Exports the connection flags so that child processes of lock inherit them. */
static void export_connection_flags(const struct parser *p)
{
    export_if_set("MOONKEEPER_ENDPOINTS", p->cli->endpoints);
    export_if_set("MOONKEEPER_KEYS", p->keys);
    export_if_set("MOONKEEPER_TOKEN_FILE", p->token_file);
}

static bool parse_output(const char *text, enum output *out)
{
    static const char *const names[] = {
        [OUTPUT_TABLE] = "table", [OUTPUT_JSON] = "json", [OUTPUT_SIMPLE] = "simple"};
    for (size_t i = 0; i < sizeof names / sizeof names[0]; i++) {
        if (strcmp(text, names[i]) == 0) {
            *out = (enum output)i;
            return true;
        }
    }
    return false;
}

/* Returns false if `when` is invalid. */
static bool apply_color(struct cli *cli, const char *when)
{
    const bool is_always = strcmp(when, "always") == 0;
    if (is_always || strcmp(when, "never") == 0) {
        cli->color = cli->color_err = is_always;
        return true;
    }
    return strcmp(when, "auto") == 0;
}

static int apply_global_flags(struct parser *p)
{
    struct cli *cli = p->cli;
    if (p->output != NULL && !parse_output(p->output, &cli->output)) {
        return cli_usage_error(cli, "invalid --output \"%s\": must be table, json or simple",
                               p->output);
    }
    if (p->timeout != NULL) {
        cli->has_timeout = true;
    }
    if (cli_parse_duration(cli, "timeout", p->timeout, &cli->timeout_ms) != EXIT_OK) {
        return EXIT_USAGE;
    }
    if (p->color != NULL && !apply_color(cli, p->color)) {
        return cli_usage_error(cli, "invalid --color \"%s\": must be auto, always or never",
                               p->color);
    }
    export_connection_flags(p);
    int exit_code = p->keys != NULL ? set_trusted_keys(cli, p->keys) : EXIT_OK;
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    return credentials_read_token(cli, p->token_file);
}

/* ---- subcommands and actions ----------------------------------------------------------------- */

static const struct flag *find_flag_in_word(const struct parser *p, const char *text)
{
    return text[1] == '-' ? find_flag(p, text + 2, strcspn(text + 2, "="))
                          : find_short_flag(p, text[1]);
}

static bool consumes_next_argument(const struct flag *f, const char *text)
{
    bool has_value = text[1] == '-' ? strchr(text, '=') != NULL : text[2] != 0;
    return f->value_name != NULL && !has_value;
}

const char *cli_hoist_subcommand(int argc, char **argv)
{
    struct cli unused = {0};
    struct parser p = {.cli = &unused};
    add_global_flags(&p);
    for (int i = 1; i < argc && strcmp(argv[i], "--") != 0; i++) {
        if (argv[i][0] != '-' || argv[i][1] == 0) {
            char *word = argv[i];
            memmove(argv + 2, argv + 1, (size_t)(i - 1) * sizeof *argv);
            argv[1] = word;
            return word;
        }
        const struct flag *f = find_flag_in_word(&p, argv[i]);
        if (f == NULL) {
            return NULL; /* The next argument might be this flag's value. */
        }
        if (consumes_next_argument(f, argv[i])) {
            i++;
        }
    }
    return NULL;
}

int cli_select_action(struct cli *cli, int argc, char **argv, const struct usage *usage,
                      int *exit_code)
{
    const char *names[CLI_ACTIONS_MAX], *word = cli_hoist_subcommand(argc, argv);
    ASSERT(usage->actions_count <= CLI_ACTIONS_MAX);
    for (size_t i = 0; i < usage->actions_count; i++) {
        const struct cli_action *action = &usage->actions[i];
        names[i] = action->name;
        if (word != NULL && strcmp(word, action->name) == 0) {
            cli->subcommand = action->full;
            return (int)i;
        }
    }
    /* No action matches. Parsing handles --help and a missing action, and otherwise leaves the
     * unknown word in argv[0]. */
    if (cli_parse(cli, argc, argv, usage, exit_code) < 0) {
        return -1;
    }
    const char *nearest = nearest_name(argv[0], names, usage->actions_count);
    if (nearest != NULL) {
        *exit_code = cli_usage_error(cli, "unknown %s subcommand \"%s\"; did you mean %s %s?",
                                     cli->subcommand, argv[0], cli->subcommand, nearest);
    } else {
        *exit_code = cli_usage_error(cli, "unknown %s subcommand \"%s\"; usage: moonkeeper %s",
                                     cli->subcommand, argv[0], usage->synopsis);
    }
    return -1;
}

/* ---- the whole command line ------------------------------------------------------------------ */

static int report_argument_count(const struct parser *p, int count)
{
    if (count < p->usage->arguments_min) {
        return cli_usage_error(p->cli, "missing argument; usage: moonkeeper %s",
                               p->usage->synopsis);
    }
    return cli_usage_error(p->cli, "too many arguments; usage: moonkeeper %s", p->usage->synopsis);
}

/* A single "-" and a negative number are arguments. */
static bool is_flag(const char *word)
{
    return word[0] == '-' && word[1] != 0 && (word[1] < '0' || word[1] > '9');
}

/* Stores the flags, moves the positional arguments to the start of argv, and adds their number to
 * *count. Returns the exit code. */
static int parse_words(struct parser *p, int argc, char **argv, int *count)
{
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--") == 0) {
            if (*count < p->usage->before_min && !p->help) {
                return report_argument_count(p, *count);
            }
            while (++i < argc) {
                argv[(*count)++] = argv[i];
            }
        } else if (is_flag(argv[i])) {
            int exit_code = parse_flag(p, argc, argv, &i);
            if (exit_code != EXIT_OK) {
                return exit_code;
            }
        } else {
            argv[(*count)++] = argv[i];
        }
    }
    return EXIT_OK;
}

static void show_help(const struct parser *p)
{
    const struct flag *global_flags = p->flags + p->usage->flags_count;
    const size_t global_count = p->flags_count - p->usage->flags_count;
    const struct help_visitor *visitor = p->cli->help_visitor;
    if (visitor != NULL) {
        visitor->on_usage(visitor->ctx, p->usage, global_flags, global_count);
    } else {
        help_usage(p->usage, global_flags, global_count);
    }
}

static int check_arguments(const struct parser *p, int count, char **arguments)
{
    if (count < p->usage->arguments_min || count > p->usage->arguments_max) {
        return report_argument_count(p, count);
    }
    for (int i = 0; i < count; i++) {
        if (p->usage->rejects_empty && arguments[i][0] == 0) {
            return cli_usage_error(p->cli, "an argument must not be empty; usage: moonkeeper %s",
                                   p->usage->synopsis);
        }
    }
    return EXIT_OK;
}

/* An environment file with CRLF line ends leaves a carriage return in each of its variables. */
static int check_variables(const struct parser *p)
{
    for (size_t i = 0; i < p->flags_count; i++) {
        const struct flag *f = &p->flags[i];
        const char *value = cli_getenv(f->name);
        const bool is_used = value != NULL && f->value != NULL && *f->value == value;
        if (is_used && value[strlen(value) - 1] == '\r') {
            char name[VARIABLE_MAX];
            return cli_usage_error(p->cli,
                                   "%s ends with a carriage return; convert the line ends of the "
                                   "file that sets it from CRLF to LF",
                                   format_variable(f->name, name));
        }
    }
    return EXIT_OK;
}

/* A subcommand without the flag still uses the variable to find the local node. */
static int check_data_dir(const struct parser *p)
{
    const struct flag *f = find_flag(p, "data-dir", strlen("data-dir"));
    const char *variable = cli_getenv("data-dir");
    const char *path = f != NULL ? *f->value : variable;
    const char *mistake = path != NULL ? config_find_data_dir_mistake(path) : NULL;
    if (mistake == NULL) {
        return EXIT_OK;
    }
    return cli_usage_error(p->cli, "%s %s", path == variable ? "MOONKEEPER_DATA_DIR" : "--data-dir",
                           mistake);
}

int cli_parse(struct cli *cli, int argc, char **argv, const struct usage *usage, int *exit_code)
{
    struct parser p = {.cli = cli, .usage = usage};
    add_flags(&p, usage->flags, usage->flags_count);
    add_global_flags(&p);
    read_environment(&p);
    int count = 0;
    *exit_code = parse_words(&p, argc, argv, &count);
    if (*exit_code != EXIT_OK) {
        return -1;
    }
    if (p.help) {
        show_help(&p);
        return -1;
    }
    if (check_variables(&p) != EXIT_OK || check_data_dir(&p) != EXIT_OK) {
        *exit_code = EXIT_USAGE;
        return -1;
    }
    *exit_code = apply_global_flags(&p);
    if (*exit_code != EXIT_OK) {
        return -1;
    }
    argv[count] = NULL; /* Dropping the subcommand name freed a slot. */
    *exit_code = check_arguments(&p, count, argv);
    return *exit_code == EXIT_OK ? count : -1;
}
