/* moonkeeper users: manages users and permissions. They are stored in the mk.users state machine,
 * which the first `users add` installs. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <time.h>

#include "auth/permissions.h"
#include "cli/cli.h"
#include "cli/client.h"
#include "cli/table.h"
#include "cli/token_text.h"
#include "lua/embed.h"
#include "net/rpc/login.h"
#include "wire/reader.h"
#include "wire/view.h"
#include "wire/writer.h"

enum { PERMISSIONS_MAX = 64, WORDS_MAX = 16 };

/* ---- state machine requests ------------------------------------------------------------------ */

/* Calls the users state machine. Closes args, an encoded map. */
static enum err call_users(const struct cli *cli, const char *method, const char *name,
                           struct buffer *args, struct buffer *out, struct errmsg *errmsg)
{
    struct buffer params = {0};
    write_array(&params, 4);
    write_text(&params, AUTH_USERS_MACHINE);
    write_text(&params, name);
    write_raw(&params, buffer_bytes(args));
    client_write_method_options(cli, method, &params);
    enum err e = client_try(cli, method, buffer_bytes(&params), out, errmsg);
    buffer_close(&params);
    buffer_close(args);
    return e;
}

static int install_users_machine(const struct cli *cli)
{
    struct buffer params = {0}, result = {0};
    write_array(&params, 2);
    write_str(&params, embed_find("moonkeeper/machines/users.sm.lua"));
    client_write_options(cli, 0, &params);
    int exit_code = client_request(cli, "load", buffer_bytes(&params), &result);
    buffer_close(&params);
    buffer_close(&result);
    return exit_code;
}

/* ---- add ------------------------------------------------------------------------------------ */

struct grants {
    const char *words[PERMISSIONS_MAX], *arguments[PERMISSIONS_MAX]; /* NULL: none */
    uint32_t count;
};

static const struct permission_info *find_permission(const char *flag)
{
    const struct permission_info *r = permission_table;
    size_t size = strcspn(flag, "=");
    while (r->name != NULL && (strlen(r->name) != size || strncmp(r->name, flag, size) != 0)) {
        r++;
    }
    return r->name != NULL ? r : NULL;
}

/* Parses and removes the repeatable permission flags, such as --write PREFIX, from argv. */
static int parse_permission_flags(const struct cli *cli, int *argc, char **argv, struct grants *g)
{
    int kept = 1;
    for (int i = 1; i < *argc; i++) {
        const struct permission_info *r =
            strncmp(argv[i], "--", 2) == 0 ? find_permission(argv[i] + 2) : NULL;
        const char *value = r != NULL ? strchr(argv[i], '=') : NULL;
        if (r == NULL) {
            argv[kept++] = argv[i];
            continue;
        }
        bool takes_value = *r->argument != 0;
        value = value != NULL ? value + 1 : takes_value ? argv[++i] : NULL;
        if (takes_value != (value != NULL)) {
            return takes_value
                       ? cli_usage_error(cli,
                                         "--%s requires a value: %s, or \"\" to match everything",
                                         r->name, r->argument)
                       : cli_usage_error(cli, "--%s takes no value", r->name);
        }
        if (g->count == PERMISSIONS_MAX) {
            return cli_usage_error(cli, "a user can have at most %d permissions", PERMISSIONS_MAX);
        }
        g->words[g->count] = r->name;
        g->arguments[g->count++] = value;
    }
    argv[kept] = NULL;
    *argc = kept;
    return EXIT_OK;
}

static void write_permissions(const struct grants *g, struct buffer *out)
{
    write_array(out, g->count);
    for (uint32_t i = 0; i < g->count; i++) {
        struct buffer permission = {0};
        bool has_argument = g->arguments[i] != NULL && *g->arguments[i] != 0;
        buffer_add_format(&permission, "%s%s%s", g->words[i], has_argument ? " " : "",
                          has_argument ? g->arguments[i] : "");
        write_str(out, buffer_bytes(&permission));
        buffer_close(&permission);
    }
}

static void print_token(const struct cli *cli, const char *name, const char *token)
{
    if (cli->output == OUTPUT_JSON) {
        struct buffer result = {0};
        write_map(&result, 2);
        write_text_field(&result, "name", name);
        write_text_field(&result, "token", token);
        client_print(cli, buffer_bytes(&result));
        buffer_close(&result);
        return;
    }
    puts(token);
    if (cli->output == OUTPUT_TABLE) {
        fflush(stdout);
        fprintf(stderr,
                "The token for %s is shown only once and is not stored. Save it in a file for "
                "--token-file\n"
                "or in MOONKEEPER_TOKEN; command-line arguments are visible to other users.\n",
                name);
    }
}

/* Generates a token and appends its two verifier fields to the map in args. Returns the exit code. */
static int issue_token(const struct cli *cli, struct buffer *token, struct buffer *args)
{
    uint8_t hash[TOKEN_HASH_BYTES], key[LOGIN_KEY_BYTES];
    struct errmsg errmsg = {""};
    int exit_code = token_text_make(cli, token);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    enum err e = login_public_key(token_secret(buffer_bytes(token)), key, &errmsg);
    if (e != ERR_OK) {
        return cli_fail(cli, e, errmsg.text, NULL);
    }
    token_hash(buffer_bytes(token), hash);
    write_text(args, "hash");
    write_bin(args, bytes_of(hash, sizeof hash));
    write_text(args, "login_key");
    write_bin(args, bytes_of(key, sizeof key));
    return EXIT_OK;
}

static int users_add(struct cli *cli, int argc, char **argv)
{
    struct flag flags[WORDS_MAX];
    const char *ignored = NULL;
    size_t flags_count = 0;
    for (const struct permission_info *r = permission_table; r->name != NULL; r++) {
        flags[flags_count++] = (struct flag){.name = r->name,
                                             .value_name = *r->argument != 0 ? r->argument : NULL,
                                             .help = r->help,
                                             .value = &ignored};
    }
    const struct usage usage = {
        .synopsis = "users add NAME [--write PREFIX] [--lock NAME] ...",
        .description =
            "Add a user and print their token, which authenticates remote CLI and HTTP clients\n"
            "(Authorization: Bearer). Permission flags may be repeated.\n\n"
            "    moonkeeper users add deploy --write deploy/ --lock deploy > token\n"
            "    moonkeeper kv put deploy/version 12 --token-file token",
        .flags = flags,
        .flags_count = flags_count,
        .arguments_min = 1,
        .arguments_max = 1,
    };
    struct grants grants = {.count = 0};
    int exit_code = parse_permission_flags(cli, &argc, argv, &grants);
    if (exit_code != EXIT_OK || cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (grants.count == 0) {
        return cli_usage_error(cli, "no permissions given for %s; see moonkeeper users add --help",
                               argv[0]);
    }
    struct buffer token = {0}, args = {0}, result = {0};
    struct errmsg errmsg = {""};
    write_map(&args, 4);
    if ((exit_code = issue_token(cli, &token, &args)) == EXIT_OK &&
        (exit_code = install_users_machine(cli)) == EXIT_OK) {
        write_text_field(&args, "name", argv[0]);
        write_text(&args, "permissions");
        write_permissions(&grants, &args);
        enum err e = call_users(cli, "propose", "add", &args, &result, &errmsg);
        exit_code = e == ERR_EXISTS ? cli_fail(cli, e, errmsg.text,
                                               "moonkeeper users rotate NAME for a new token, or "
                                               "moonkeeper users remove NAME")
                                    : client_report_error(cli, "propose", e, &errmsg);
    }
    if (exit_code == EXIT_OK) {
        print_token(cli, argv[0], buffer_text(&token));
    }
    buffer_close(&token);
    buffer_close(&args);
    buffer_close(&result);
    return exit_code;
}

/* ---- remove, refresh, list ------------------------------------------------------------------- */

static int rotate_token(const struct cli *cli, const char *name, uint64_t grace_ms)
{
    struct buffer token = {0}, args = {0}, result = {0};
    struct errmsg errmsg = {""};
    write_map(&args, 4);
    write_text_field(&args, "name", name);
    write_u64_field(&args, "grace_ms", grace_ms);
    int exit_code = issue_token(cli, &token, &args);
    if (exit_code == EXIT_OK) {
        enum err e = call_users(cli, "propose", "rotate", &args, &result, &errmsg);
        exit_code = client_report_error(cli, "propose", e, &errmsg);
    }
    if (exit_code == EXIT_OK) {
        print_token(cli, name, buffer_text(&token));
    }
    buffer_close(&token);
    buffer_close(&args);
    buffer_close(&result);
    return exit_code;
}

static int users_rotate(struct cli *cli, int argc, char **argv)
{
    const char *grace = NULL;
    const struct flag flags[] = {
        {"grace", 0, "TIME", "how long the old token stays valid (default: 1h)", &grace, NULL},
    };
    const struct usage usage = {
        .synopsis = "users rotate NAME [--grace TIME]",
        .description =
            "Issue and print a new token for NAME. The user keeps its permissions, locks and\n"
            "leases. Running commands pick up the new token from their --token-file.\n"
            "Use --grace 0 if the old token has leaked.\n"
            "\n"
            "    moonkeeper users rotate deploy > token.new && mv token.new token",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    uint64_t grace_ms = 0;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    grace = grace != NULL ? grace : "1h";
    if (!cli_parse_duration(grace, &grace_ms)) {
        return cli_usage_error(cli, "cannot parse --grace \"%s\": use a time such as 0, 30s or 10m",
                               grace);
    }
    exit_code = rotate_token(cli, argv[0], grace_ms);
    if (exit_code == EXIT_OK && cli->output == OUTPUT_TABLE && grace_ms > 0) {
        fprintf(stderr, "The old token stays valid for %s.\n", grace);
    }
    return exit_code;
}

static int users_remove(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "users remove NAME",
        .description = "Delete the user NAME and revoke their token.",
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct buffer args = {0}, result = {0};
    struct errmsg errmsg = {""};
    write_map(&args, 1);
    write_text_field(&args, "name", argv[0]);
    enum err e = call_users(cli, "propose", "remove", &args, &result, &errmsg);
    buffer_close(&result);
    return client_report_error(cli, "propose", e, &errmsg);
}

static int users_refresh(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "users refresh",
        .description =
            "Print your token with an updated node list. A token works as long as one of its\n"
            "listed nodes remains, and the old token stays valid. If none remain, run this\n"
            "command as root on a node's host, then use the command that it prints.",
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct buffer token = {0};
    exit_code = token_text_refresh(cli, &token);
    struct bytes nodes = token_nodes(buffer_bytes(&token)), keys = token_keys(buffer_bytes(&token));
    if (exit_code == EXIT_OK && cli->token != NULL) {
        puts(buffer_text(&token));
    } else if (exit_code == EXIT_OK) {
        printf("moonkeeper users refresh --endpoints %.*s%s%.*s --token-file token > token.new\n",
               (int)nodes.size, (const char *)nodes.data, keys.size > 0 ? " --keys " : "",
               (int)keys.size, (const char *)keys.data);
    }
    buffer_close(&token);
    return exit_code;
}

static void format_permissions(struct bytes permissions, struct buffer *out)
{
    buffer_clear(out);
    for (uint32_t i = 0; i < view_count(permissions); i++) {
        char permission[1100];
        buffer_add_format(out, "%s%s", i > 0 ? ", " : "",
                          view_as_text(view_at(permissions, i), permission, sizeof permission));
    }
}

/* Fetches all users as concatenated array elements. */
static enum err read_users(const struct cli *cli, struct buffer *all, uint32_t *count,
                           struct errmsg *errmsg)
{
    char after[80] = "";
    enum err e;
    do {
        struct buffer args = {0}, page = {0};
        write_map(&args, *after != 0);
        if (*after != 0) {
            write_text_field(&args, "after", after);
        }
        e = call_users(cli, "query", "list", &args, &page, errmsg);
        struct bytes users = view_get(buffer_bytes(&page), "users");
        for (uint32_t i = 0; i < view_count(users); i++) {
            write_raw(all, view_at(users, i));
            ++*count;
        }
        view_text(buffer_bytes(&page), "next", after, sizeof after);
        buffer_close(&page);
    } while (e == ERR_OK && *after != 0);
    return e == ERR_NOT_FOUND ? ERR_OK : e; /* Without the state machine there are no users. */
}

static int users_list(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {.synopsis = "users list",
                                .description = "List all users and their permissions."};
    struct buffer users = {0}, all = {0}, permissions = {0};
    struct errmsg errmsg = {""};
    uint32_t count = 0;
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    exit_code =
        client_report_error(cli, "query", read_users(cli, &users, &count, &errmsg), &errmsg);
    write_array(&all, count);
    write_raw(&all, buffer_bytes(&users));
    struct table *t = table_new("USER|SINCE|RIGHTS", cli->color);
    for (uint32_t i = 0; i < count; i++) {
        char name[80], since[32];
        struct bytes user = view_at(buffer_bytes(&all), i);
        time_t added = (time_t)(view_u64(user, "added_ms") / 1000);
        strftime(since, sizeof since, "%Y-%m-%d", localtime(&added));
        format_permissions(view_get(user, "permissions"), &permissions);
        table_cell(t, TABLE_PLAIN, "%s", view_text(user, "name", name, sizeof name));
        table_cell(t, TABLE_PLAIN, "%s", since);
        table_cell(t, TABLE_PLAIN, "%s", buffer_text(&permissions));
        if (cli->output == OUTPUT_SIMPLE) {
            puts(name);
        }
    }
    if (exit_code == EXIT_OK && cli->output == OUTPUT_TABLE) {
        table_print(t, stdout);
    } else if (exit_code == EXIT_OK && cli->output == OUTPUT_JSON) {
        exit_code = client_print(cli, buffer_bytes(&all));
    }
    table_free(t);
    buffer_close(&users);
    buffer_close(&all);
    buffer_close(&permissions);
    return exit_code;
}

int cmd_users(struct cli *cli, int argc, char **argv)
{
    static const struct cli_action actions[] = {
        {"add", "users add", users_add, "NAME [--write PREFIX] ...",
         "add a user and print their token"},
        {"list", "users list", users_list, "", "list users and their permissions"},
        {"refresh", "users refresh", users_refresh, "", "update the node list in your token"},
        {"remove", "users remove", users_remove, "NAME", "delete a user and revoke their token"},
        {"rotate", "users rotate", users_rotate, "NAME [--grace TIME]", "issue a new token"},
    };
    const struct usage usage = {
        .synopsis = "users add|list|refresh|remove|rotate ...",
        .description =
            "Manage remote users and their permissions. On a node's host, root and the node's\n"
            "own user need no token, which allows recovery when tokens are lost.",
        .actions = actions,
        .actions_count = sizeof actions / sizeof actions[0],
        .arguments_min = 1,
        .arguments_max = 200,
    };
    return cli_run_action(cli, argc, argv, &usage);
}
