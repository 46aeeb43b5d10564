/* Flags, exit codes and error reporting shared by all subcommands. */
#ifndef MK_CLI_CLI_H
#define MK_CLI_CLI_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/exit_codes.h"
#include "net/tls/key.h"

enum output { OUTPUT_TABLE, OUTPUT_JSON, OUTPUT_SIMPLE };

struct help_visitor;

/* Global options, from flags and the environment. */
struct cli {
    const char *program;    /* shell-quoted argv[0], used in suggested commands */
    const char *subcommand; /* "kv get", for messages */
    const char *node;       /* current node when iterating over members, or NULL */
    const char *endpoints;  /* "host:port,host:port"; NULL: the default */
    /* Authentication token; NULL for an anonymous client or the host's owner. */
    const char *token;
    const struct tls_hashes *trusted; /* trusted node keys; NULL: no TLS */
    enum output output;
    uint64_t timeout_ms;
    bool has_timeout;       /* timeout_ms is not the default */
    const char *log_level;  /* NULL if unset */
    const char *log_format; /* NULL if unset */
    bool color;             /* on stdout */
    bool color_err;         /* on stderr */
    /* Receives the declaration of the subcommand in place of --help output; NULL: print it. */
    const struct help_visitor *help_visitor;
};

/* ---- flags ---------------------------------------------------------------------------------- */

/* A flag: --name VALUE, or --name if value_name is NULL. A flag without help is hidden and is not
 * read from the environment. */
struct flag {
    const char *name;
    char letter; /* 0: none */
    const char *value_name;
    const char *help;
    const char **value; /* receives the value */
    bool *present;      /* set if the flag is given; may be NULL */
};

enum { CLI_ACTIONS_MAX = 24 };

/* A second-level subcommand, such as "set" in "kv set". */
struct cli_action {
    const char *name;
    const char *full;      /* "kv set", for messages */
    const char *arguments; /* "KEY VALUE" */
    const char *summary;
};

struct usage {
    const char *synopsis;    /* "set KEY VALUE" */
    const char *description; /* See help.h for formatting. */
    /* Space-separated keywords for the first argument, which shell completion offers; may be NULL.
     * The subcommand validates the argument itself. */
    const char *keywords;
    const struct flag *flags;
    size_t flags_count;
    const struct cli_action *actions;
    size_t actions_count;
    int arguments_min, arguments_max;
    int before_min; /* minimum number of arguments before "--" */
    /* An empty argument, or an empty value of one of `flags`, is a usage error. It usually comes from
     * an unset shell variable, and many RPC methods would take it to mean "any" or "all". */
    bool rejects_empty;
    /* NULL-terminated names of the flags that accept several values, or NULL. */
    const char *const *repeatable;
    /* Optional callback for repeatable flags. Receives every occurrence of the subcommand's own flags
     * on the command line; value is NULL for a flag that takes none. */
    void (*on_flag)(void *ctx, const char *name, const char *value);
    void *on_flag_ctx;
};

/* Parses and removes the flags in argv, where argv[0] is the subcommand. Flags may appear anywhere
 * before "--". Leaves the NULL-terminated positional arguments at argv[0] and returns their count.
 * Returns -1 after --help or a reported usage error; the caller then exits with *exit_code. */
int cli_parse(struct cli *cli, int argc, char **argv, const struct usage *usage, int *exit_code);

/* Parses the value of a duration flag, such as "500ms" or "7d"; does nothing if text is NULL. A
 * number without a unit must be 0, or at least 1000, which means milliseconds and prints a warning.
 * Reports invalid input and returns EXIT_USAGE. */
int cli_parse_duration(const struct cli *cli, const char *flag, const char *text, uint64_t *out_ms);

/* Parses an unsigned decimal integer no greater than max. Leaves *out unchanged on failure. */
bool cli_parse_number(const char *text, uint64_t max, uint64_t *out);

/* Returns the value of MOONKEEPER_<KEY>, or NULL if unset or empty. Example key: "data_dir". */
const char *cli_getenv(const char *key);

/* Appends the argument to out, or all of stdin if the argument is "-". Reports I/O errors. */
int cli_read_argument(const struct cli *cli, const char *argument, struct buffer *out);

/* Moves the first positional argument to argv[1] and returns it. For example, `-o json kv get a`
 * becomes `kv -o json get a`. Returns NULL if there is none or a non-global flag precedes it. */
const char *cli_hoist_subcommand(int argc, char **argv);

/* Moves the action name to argv[1], updates cli->subcommand and returns the index of the action.
 * Returns -1 after --help or a reported usage error; the caller then exits with *exit_code. */
int cli_select_action(struct cli *cli, int argc, char **argv, const struct usage *usage,
                      int *exit_code);

/* ---- error reporting ------------------------------------------------------------------------- */

/* Maps an error to an exit code. */
int cli_exit_code(enum err e);
/* Prints an error and an optional hint to stderr. Returns the exit code. A hint consists of whole
 * sentences, without the final period. */
int cli_fail(const struct cli *cli, enum err e, const char *errmsg, const char *hint);
/* Like cli_fail(), for a rejection with a state machine's own code. */
int cli_fail_rejected(const struct cli *cli, const char *code, const char *errmsg);
/* Reports a usage error. Returns EXIT_USAGE. */
int cli_usage_error(const struct cli *cli, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Reports an unknown subcommand and suggests the closest match. Returns EXIT_USAGE. */
int cli_unknown_subcommand(struct cli *cli, const char *word);

/* ---- subcommands ----------------------------------------------------------------------------- */

typedef int cli_subcommand_fn(struct cli *cli, int argc, char **argv);

cli_subcommand_fn cmd_start, cmd_init, cmd_join, cmd_backup, cmd_restore, cmd_recover, cmd_log,
    cmd_certificates, cmd_announce, cmd_file, cmd_runner, cmd_sweep;
cli_subcommand_fn cmd_lock, cmd_run;
cli_subcommand_fn cmd_dev, cmd_demo, cmd_bench, cmd_lint, cmd_test;
cli_subcommand_fn cmd_ui, cmd_version, cmd_help;
/* Runs the Lua subcommand named by cli->subcommand. */
cli_subcommand_fn cmd_lua;

/* A call from a subcommand in C to a function of the subcommands in Lua. Values are MessagePack. */
struct cli_lua_call {
    const char *module, *function;
    struct bytes argument;
    struct buffer *result;
};
/* Reports any error, and returns the exit code. */
int cli_call_lua(struct cli *cli, struct cli_lua_call call);

struct cli_subcommand {
    const char *group; /* heading in the overview; the rows of a group are adjacent */
    const char *name;
    const char *synopsis;
    const char *summary;
    cli_subcommand_fn *run;
};
extern const struct cli_subcommand cli_subcommands[];
extern const size_t cli_subcommands_count;

#endif
