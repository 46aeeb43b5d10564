/* moonkeeper recover: turns a surviving node into a single-node cluster after permanent quorum
 * loss. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "backup/obsolete.h"
#include "backup/restore.h"
#include "cli/admin/node_config.h"
#include "cli/admin/paths.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/utc.h"
#include "os/loop.h"
#include "os/posix_fs.h"
#include "os/system_entropy.h"
#include "wire/map.h"
#include "wire/writer.h"

/* Returns the number of entries that the damaged log is known to have had beyond its intact
 * part. */
static uint64_t count_lost_entries(const struct survivor *s)
{
    return s->reached_index > s->last.index ? s->reached_index - s->last.index : 0;
}

static void print_damage(const struct survivor *s)
{
    printf("damage      %s\n", s->damage.text);
    if (count_lost_entries(s) > 0) {
        printf("lost        entries %" PRIu64 " to %" PRIu64 ", and any later ones\n",
               s->last.index + 1, s->reached_index);
    } else {
        puts("lost        no known entry; writes just before a crash may be missing");
    }
    if (s->reached_term > s->last.term) {
        puts("            also any writes with which a later leader replaced the last entries");
    }
    puts("kept        the old files, with the suffix .corrupt\n");
}

static void print_survivor(const struct survivor *s)
{
    char time[UTC_TEXT_BYTES];
    printf("node        %s of cluster \"%s\"\nmembers     ", s->name, s->cluster);
    for (uint32_t i = 0; i < s->members.count; i++) {
        const struct membership_member *m = &s->members.at[i];
        printf("%s%s%s", i > 0 ? ", " : "", m->name, m->voter ? "" : " (learner)");
    }
    printf("\n"
           "last term   %" PRIu64 "\n"
           "last entry  %" PRIu64 ", written %s\n\n",
           s->last.term, s->last.index, utc_text(s->wall_ms, time));
    if (survivor_is_damaged(s)) {
        print_damage(s);
    }
    if (s->members.count <= 1) {
        puts("This node is the only member. The new cluster keeps its data up to that entry.");
        return;
    }
    puts("Use this only if a majority of voters is permanently lost. If several nodes\n"
         "survive, choose the one with the highest last term, then the highest last entry.\n"
         "Writes stored only on the lost nodes will be missing, even if acknowledged.\n"
         "All other nodes will be rejected and must rejoin with new data directories.");
}

/* Prints nothing unless the output format is JSON. */
static void print_json(const struct cli *cli, const struct survivor *s, bool changed)
{
    struct buffer out = {0};
    struct open_map map = map_begin(&out);
    write_text_field(&out, "cluster", s->cluster);
    write_text_field(&out, "node", s->name);
    write_u64_field(&out, "last_term", s->last.term);
    write_u64_field(&out, "last_index", s->last.index);
    write_u64_field(&out, "time_ms", (uint64_t)s->wall_ms);
    if (survivor_is_damaged(s)) {
        write_text_field(&out, "damage", s->damage.text);
        write_u64_field(&out, "lost_entries", count_lost_entries(s));
    }
    write_bool_field(&out, "changed", changed);
    client_print_json_take(cli, map);
}

/* Prompts the user to confirm by typing the node name. */
static bool confirm_recovery(const struct survivor *s)
{
    char reply[MEMBER_NAME_MAX + sizeof "\n"];
    printf("\n"
           "Turn %s into a new single-node cluster? Type its name to confirm: ",
           s->name);
    fflush(stdout);
    if (fgets(reply, sizeof reply, stdin) == NULL) {
        return false;
    }
    reply[strcspn(reply, "\n")] = 0;
    return strcmp(reply, s->name) == 0;
}

/* With TLS, clients trust the keys of the members. Recovery removes all members but the survivor,
 * which keeps its key, so the clients need an update if there were others. */
static void advise_client_update(const struct survivor *s, struct restore_review *review)
{
    static const uint8_t no_key[MEMBER_KEY_BYTES];
    const bool uses_tls = memcmp(s->members.at[0].key, no_key, sizeof no_key) != 0;
    if (s->members.count <= 1 || !uses_tls) {
        return;
    }
    fflush(stdout); /* The advice on stderr must follow the description of the node. */
    fputs(
        "\nClients still trust the former members. Once the new members have joined, update\n"
        "each token with moonkeeper users refresh, and each ca.pem with moonkeeper certificates\n",
        stderr);
    if (review->users.size > 0) {
        fprintf(stderr, "Users: %s\n", buffer_text(&review->users));
    }
}

static void print_next_step(const struct survivor *s)
{
    if (s->members.count <= 1) {
        puts("\ndone; next, start this node");
        return;
    }
    printf("\n"
           "done; next, start this node and add the others with new data directories: "
           "moonkeeper invite --hosts %" PRIu32 "\n",
           s->members.count - 1);
}

/* Describes the node, and recovers the cluster from it if the user confirms. */
static enum err inspect_and_recover(const struct cli *cli, const struct fs_port *fs, bool yes,
                                    struct survivor *found, bool *confirmed, struct errmsg *errmsg)
{
    struct clock_port clock = loop_clock();
    const struct restore_env env = {.fs = fs, .entropy = system_entropy(), .clock = &clock};
    enum err err = restore_inspect(&env, found, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = obsolete_check_directory(fs, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (cli->output != OUTPUT_JSON) {
        print_survivor(found);
    }
    const bool can_prompt = cli->output == OUTPUT_TABLE && isatty(STDIN_FILENO);
    *confirmed = yes || (can_prompt && confirm_recovery(found));
    if (!*confirmed) {
        return ERR_OK;
    }
    struct restore_review review = {0};
    err = restore_from_survivor(&env, found, &review, errmsg);
    if (err == ERR_OK) {
        advise_client_update(found, &review);
    }
    restore_review_close(&review);
    return err;
}

static int recover(struct cli *cli, const char *directory, bool yes)
{
    struct posix_fs *fs;
    struct errmsg errmsg = {""};
    enum err err = paths_become_owner(directory, &errmsg);
    if (err == ERR_OK) {
        err = posix_fs_open_existing(directory, &fs, &errmsg);
    }
    if (err != ERR_OK) {
        return cli_fail(cli, err, errmsg.text, "Specify the data_dir of the node's configuration");
    }
    struct survivor found;
    bool confirmed = false;
    err = inspect_and_recover(cli, posix_fs_port(fs), yes, &found, &confirmed, &errmsg);
    posix_fs_close(fs);
    if (err != ERR_OK) {
        return cli_fail(cli, err, errmsg.text, NULL);
    }
    print_json(cli, &found, confirmed);
    if (!confirmed) {
        return cli_fail(cli, ERR_CANCELED, "nothing was changed",
                        "Use --yes to proceed without confirmation");
    }
    if (cli->output == OUTPUT_TABLE) {
        print_next_step(&found);
    }
    return EXIT_OK;
}

int cmd_recover(struct cli *cli, int argc, char **argv)
{
    const char *path = NULL;
    bool yes = false;
    const struct flag flags[] = {
        {"config", 'c', "FILE", "configuration file (default: " PATHS_CONFIG ")", &path, NULL},
        {"yes", 0, NULL, "do not prompt for confirmation", NULL, &yes},
    };
    const struct usage usage = {
        .synopsis = "recover [DIR]",
        .description =
            "Create a single-node cluster from a surviving node's data directory DIR (default:\n"
            "from its configuration) after permanently losing a majority of voters. The node\n"
            "must be stopped. Prints the last term and log index, for comparison with other\n"
            "survivors, and asks for confirmation. Exits with status 1 if not confirmed.\n\n"
            "If files are damaged, the command salvages the snapshot and the intact part of\n"
            "the log, says what is lost before it asks, and keeps the damaged files.\n\n"
            "Members of the old cluster are rejected. Fencing tokens and key versions issued\n"
            "by the old cluster are never reused.\n\n"
            "If the command is interrupted, run it again.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = 1,
        .rejects_empty = true,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    if (count == 1) {
        return recover(cli, argv[0], yes);
    }
    struct config config = {0};
    struct errmsg errmsg = {""};
    enum err err = node_config_load(path, NULL, &config, &errmsg);
    exit_code = err == ERR_OK ? recover(cli, config.data_dir, yes)
                              : cli_fail(cli, err, errmsg.text, "Specify the data directory");
    config_close(&config);
    return exit_code;
}
