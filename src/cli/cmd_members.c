/* moonkeeper members: lists and changes cluster membership. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "cli/cli.h"
#include "cli/client.h"
#include "cli/members_offline.h"
#include "cli/table.h"
#include "cli/token_text.h"
#include "net/address.h"
#include "wire/view.h"
#include "wire/writer.h"

static void add_vote_cell(struct table *t, struct bytes m)
{
    struct bytes invited = view_get(m, "invited");
    uint64_t hosts = view_u64(invited, "hosts");
    if (view_is_nil(invited)) {
        table_cell(t, TABLE_PLAIN, "%s", view_bool(m, "voter") ? "yes" : "learner");
    } else if (hosts == 0) {
        table_cell(t, TABLE_WARN, "invited");
    } else {
        table_cell(t, TABLE_WARN, "token for %" PRIu64 " host%s, %" PRIu64 " minutes", hosts,
                   hosts == 1 ? "" : "s", view_u64(invited, "left_ms") / 60000);
    }
}

static void print_table(const struct cli *cli, struct bytes members)
{
    struct table *t = table_new("ID|PEER ADDRESS|CLIENT ADDRESS|VOTES", cli->color);
    for (uint32_t i = 0; i < view_count(members); i++) {
        struct bytes m = view_at(members, i);
        char id[64], peer[160], client[160];
        view_text(m, "peer", peer, sizeof peer);
        view_text(m, "client", client, sizeof client);
        table_cell(t, TABLE_PLAIN, "%s", view_text(m, "id", id, sizeof id));
        table_cell(t, peer[0] != 0 ? TABLE_PLAIN : TABLE_DIM, "%s", peer[0] != 0 ? peer : "-");
        table_cell(t, client[0] != 0 ? TABLE_PLAIN : TABLE_DIM, "%s",
                   client[0] != 0                        ? client
                   : view_is_nil(view_get(m, "invited")) ? "unknown"
                                                         : "-");
        add_vote_cell(t, m);
    }
    table_print(t, stdout);
    table_free(t);
}

static int print_members(struct cli *cli, struct bytes members)
{
    if (cli->output == OUTPUT_TABLE) {
        print_table(cli, members);
    } else if (cli->output == OUTPUT_SIMPLE) {
        char id[64];
        for (uint32_t i = 0; i < view_count(members); i++) {
            puts(view_text(view_at(members, i), "id", id, sizeof id));
        }
    } else {
        return client_print(cli, members);
    }
    return EXIT_OK;
}

static const struct subcommand {
    const char *name;
    const char *method;
    int arguments;
    const char *arguments_help;
} subcommands[] = {
    {"list", "members", 0, "no arguments"},
    {"add", "members_add", 2, "ID ADDRESS: the new node's name and peer address"},
    {"update", "members_update", 2, "ID ADDRESS: the member's name and its new peer address"},
    {"promote", "members_promote", 1, "ID"},
    {"remove", "members_remove", 1, "ID"},
    {"replace", NULL, 1, "ID"},
};

/* Returns true if the replacement node must join with a token. */
static bool needs_token(struct bytes members, const char *name)
{
    for (uint32_t i = 0; i < view_count(members); i++) {
        char id[64];
        struct bytes m = view_at(members, i);
        if (strcmp(view_text(m, "id", id, sizeof id), name) == 0) {
            return view_u64(view_get(m, "invited"), "hosts") > 0;
        }
    }
    return false;
}

static int replace_member(struct cli *cli, const char *name)
{
    uint8_t hash[TOKEN_HASH_BYTES];
    struct buffer token = {0}, params = {0}, members = {0};
    int exit_code = token_text_make_invitation(cli, &token, hash);
    if (exit_code == EXIT_OK) {
        write_array(&params, 4);
        write_text(&params, name);
        write_bin(&params, bytes_of(hash, sizeof hash));
        write_nil(&params);
        write_u64(&params, cli->timeout_ms);
        exit_code = client_request(cli, "members_replace", buffer_bytes(&params), &members);
    }
    if (exit_code == EXIT_OK && needs_token(buffer_bytes(&members), name)) {
        /* The new node must not trust the replaced member with the token. */
        token_text_set_nodes(buffer_bytes(&members), &token);
        printf("moonkeeper join %s\n", buffer_text(&token));
        fflush(stdout);
        fprintf(stderr,
                "The old %s has been permanently removed. Within 24 hours, run this command on the "
                "replacement host and start its node.\n",
                name);
    } else if (exit_code == EXIT_OK) {
        fprintf(stderr,
                "The old %s has been permanently removed. To replace it, start a node with the "
                "same name and address and an empty data directory.\n",
                name);
    }
    if (exit_code == EXIT_OK) {
        fputs("User tokens still work with the other nodes. To add the new node to a token: "
              "moonkeeper users refresh\n",
              stderr);
    }
    buffer_close(&token);
    buffer_close(&params);
    buffer_close(&members);
    return exit_code;
}

static uint32_t count_voters(struct bytes members)
{
    uint32_t count = 0;
    for (uint32_t i = 0; i < view_count(members); i++) {
        count += view_bool(view_at(members, i), "voter");
    }
    return count;
}

static void print_removal_warnings(const char *name, int exit_code, struct bytes members)
{
    if (exit_code == EXIT_OUTCOME_UNKNOWN) {
        fprintf(stderr,
                "  If the request went to %s itself, it may have been removed and exited before "
                "replying. Check the member list on another node.\n",
                name);
    } else if (exit_code == EXIT_OK && count_voters(members) == 2) {
        fputs("Only two voters remain, so the cluster cannot tolerate a failure. To add a third: "
              "moonkeeper invite\n",
              stderr);
    }
}

static const struct subcommand *find_subcommand(const char *name)
{
    for (size_t i = 0; i < sizeof subcommands / sizeof subcommands[0]; i++) {
        if (strcmp(subcommands[i].name, name) == 0) {
            return &subcommands[i];
        }
    }
    return NULL;
}

int cmd_members(struct cli *cli, int argc, char **argv)
{
    bool offline = false;
    struct offline_update update = {0};
    const struct flag flags[] = {
        {"offline", 0, NULL, "update the data directory of a stopped node", NULL, &offline},
        {"data-dir", 0, "DIR", "data directory for --offline", &update.data_dir, NULL},
        {"config", 'c', "FILE", "configuration file for --offline", &update.config_path, NULL},
    };
    const struct usage usage = {
        .synopsis = "members [list|add|update|promote|remove|replace] [ID] [ADDR]",
        .description =
            "The members of the cluster, as the node that is asked has them; or change them,\n"
            "one at a time, and print them when that is committed.\n"
            "\n"
            "  add      ID becomes a learner when it starts at ADDR with an empty data\n"
            "           directory: it receives the log and does not vote. Where nodes have\n"
            "           keys, hosts join by a token instead: moonkeeper invite.\n"
            "  update   Change the peer address of ID to ADDR. Without a quorum, stop\n"
            "           the nodes and run it with --offline on every host.\n"
            "  promote  The learner ID votes. Waits until it has caught up.\n"
            "  remove   ID is no member any more and is refused from then on.\n"
            "  replace  A machine or its disk is lost: another one becomes ID, and votes if\n"
            "           the old one did. Says what to type there.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = 3,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    const struct subcommand *subcommand = find_subcommand(count == 0 ? "list" : argv[0]);
    if (subcommand == NULL) {
        return cli_usage_error(
            cli, "members knows list, add, update, promote, remove and replace, not \"%s\"",
            argv[0]);
    }
    if (count > 0 && count - 1 != subcommand->arguments) {
        return cli_usage_error(cli, "members %s takes %s", subcommand->name,
                               subcommand->arguments_help);
    }
    if (offline && strcmp(subcommand->name, "update") == 0) {
        update.name = argv[1];
        update.address = argv[2];
        return members_update_offline(cli, &update);
    }
    if (offline) {
        return cli_usage_error(cli, "--offline applies only to members update");
    }
    if (subcommand->method == NULL) {
        return replace_member(cli, argv[1]);
    }
    struct address peer;
    struct errmsg errmsg = {""};
    if (subcommand->arguments == 2 && address_parse(argv[2], 0, &peer, &errmsg) != ERR_OK) {
        return cli_usage_error(cli, "members %s: %s", subcommand->name, errmsg.text);
    }
    struct buffer params = {0}, result = {0};
    if (subcommand->arguments > 0) {
        write_array(&params, (uint32_t)count);
        for (int i = 1; i < count; i++) {
            write_text(&params, argv[i]);
        }
        write_u64(&params, cli->timeout_ms);
    }
    exit_code = client_request(cli, subcommand->method, buffer_bytes(&params), &result);
    if (exit_code == EXIT_OK) {
        exit_code = print_members(cli, buffer_bytes(&result));
    }
    if (subcommand->arguments > 0 && strcmp(subcommand->name, "remove") == 0) {
        print_removal_warnings(argv[1], exit_code, buffer_bytes(&result));
    }
    buffer_close(&params);
    buffer_close(&result);
    return exit_code;
}
