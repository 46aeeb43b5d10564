/* moonkeeper restore: creates a single-node cluster from a backup. */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "backup/backup.h"
#include "backup/obsolete.h"
#include "backup/restore.h"
#include "cli/admin/node_config.h"
#include "cli/admin/paths.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/output.h"
#include "cli/utc.h"
#include "daemon/addresses.h"
#include "daemon/keys.h"
#include "net/tls/key.h"
#include "os/loop.h"
#include "os/posix_fs.h"
#include "os/system_entropy.h"
#include "wire/writer.h"

static enum err write_restored_state(const struct fs_port *fs, const struct config *config,
                                     struct snapshot_reader *backup, struct restore_review *review,
                                     struct errmsg *errmsg)
{
    struct addresses addresses;
    struct daemon_keys keys = {0};
    struct clock_port clock = loop_clock();
    const struct restore_env env = {.fs = fs,
                                    .entropy = system_entropy(),
                                    .clock = &clock,
                                    .segment_bytes = config->limits.segment_bytes};
    enum err err = addresses_from_config(config, &addresses, errmsg);
    if (err == ERR_OK) { /* Peers identify the node by its key. */
        err = daemon_keys_open(
            &(struct daemon_keys_options){.config = config, .addresses = &addresses, .fs = fs},
            &keys, errmsg);
    }
    if (err == ERR_OK) {
        const struct restore_member self = {.cluster = config->cluster,
                                            .name = config->id,
                                            .address = config->address,
                                            .key = addresses.peer_has_tls ? tls_key_hash(keys.key)
                                                                          : NULL};
        err = restore_from_backup(&env, &self, backup, review, errmsg);
    }
    daemon_keys_close(&keys);
    return err;
}

static enum err restore_to_data_dir(const struct config *config, struct snapshot_reader *backup,
                                    struct restore_review *review, struct errmsg *errmsg)
{
    struct posix_fs *fs = NULL;
    enum err err = node_config_prepare_data_dir(config, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = posix_fs_open(config->data_dir, &fs, errmsg);
    if (err == ERR_OK) {
        err = write_restored_state(posix_fs_port(fs), config, backup, review, errmsg);
    }
    posix_fs_close(fs);
    return err;
}

/* Opens the backup before dropping privileges, because it may be readable only by root. */
static enum err restore_file(const char *path, const struct config *config,
                             struct backup_info *found, struct restore_review *review,
                             struct errmsg *errmsg)
{
    struct paths_split place;
    struct posix_fs *fs;
    struct snapshot_reader backup = {0};
    if (!paths_split(path, &place) || place.name[0] == 0) {
        return err_format(errmsg, ERR_INVALID, "invalid file name \"%s\"", path);
    }
    enum err err = posix_fs_open_existing(place.directory, &fs, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = backup_read_header(posix_fs_port(fs), place.name, found, errmsg);
    if (err != ERR_OK) {
        goto done;
    }
    err = obsolete_check_backup(posix_fs_port(fs), place.name, errmsg);
    if (err != ERR_OK) {
        goto done;
    }
    err =
        snapshot_reader_open(&backup, posix_fs_port(fs), place.name, SNAPSHOT_ANY_CLUSTER, errmsg);
    if (err != ERR_OK) {
        goto done;
    }
    err = restore_to_data_dir(config, &backup, review, errmsg);
done:
    snapshot_reader_close(&backup);
    posix_fs_close(fs);
    return err;
}

/* Lists what the operator should review, because the backup lacks later revocations and runs. */
static void print_review(struct restore_review *review)
{
    if (review->users.size > 0) {
        printf("users whose tokens are valid again: %s; to revoke a token: moonkeeper users "
               "remove NAME\n",
               buffer_text(&review->users));
        puts("these tokens do not list the new nodes; after all nodes have joined, run "
             "moonkeeper users refresh for update instructions");
    }
    if (review->jobs.size > 0) {
        printf("cron jobs that may repeat runs made after the backup: ");
        output_text(stdout, buffer_bytes(&review->jobs));
        putchar('\n');
    }
    if (review->tasks_count > 0) {
        printf("unfinished tasks that may run again: %" PRIu64 "\n", review->tasks_count);
    }
    if (review->jobs.size > 0 || review->tasks_count > 0) {
        puts("to review this work before it runs, set deployed_apps = false and remove local apps "
             "from the configuration before starting any node");
    }
}

static void print_json(const struct cli *cli, const struct config *config,
                       const struct backup_info *found, struct restore_review *review)
{
    struct buffer out = {0};
    struct open_map map = map_begin(&out);
    write_text_field(&out, "cluster", config->cluster);
    write_text_field(&out, "node", config->id);
    write_u64_field(&out, "index", found->last.index);
    write_u64_field(&out, "time_ms", (uint64_t)found->wall_ms);
    write_text_field(&out, "users", buffer_text(&review->users));
    write_text_field(&out, "cron_jobs", buffer_text(&review->jobs));
    write_u64_field(&out, "unfinished_tasks", review->tasks_count);
    write_bool_field(&out, "changed", !review->was_restored);
    client_print_json_take(cli, map);
}

static void print_summary(const struct config *config, const struct backup_info *found,
                          struct restore_review *review)
{
    char time[UTC_TEXT_BYTES];
    printf("%s: restored the state as of %s, up to entry %" PRIu64
           "; %s is the only member of a new cluster \"%s\"\n",
           config->data_dir, utc_text(found->wall_ms, time), found->last.index, config->id,
           config->cluster);
    print_review(review);
    puts("next, start this node and join the others with new data directories, using the token "
         "from moonkeeper init or moonkeeper invite");
    puts("after all nodes have joined, give Prometheus, proxies and other HTTPS clients the new "
         "output of moonkeeper certificates");
}

static int restore(const struct cli *cli, const char *path, const struct config *config)
{
    struct backup_info found = {0};
    struct restore_review review = {0};
    struct errmsg errmsg = {""};
    enum err err = restore_file(path, config, &found, &review, &errmsg);
    if (err != ERR_OK) {
        cli_fail(cli, err, errmsg.text, NULL);
    } else if (cli->output == OUTPUT_JSON) {
        print_json(cli, config, &found, &review);
    } else if (cli->output == OUTPUT_TABLE) {
        print_summary(config, &found, &review);
    }
    restore_review_close(&review);
    return cli_exit_code(err);
}

int cmd_restore(struct cli *cli, int argc, char **argv)
{
    const char *path = NULL, *data_dir = NULL;
    const struct flag flags[] = {
        {"config", 'c', "FILE", "configuration file (default: " PATHS_CONFIG ")", &path, NULL},
        {"data-dir", 0, "DIR", "data directory", &data_dir, NULL},
    };
    const struct usage usage = {
        .synopsis = "restore FILE",
        .description =
            "Create a single-node cluster from FILE, written by moonkeeper backup. The data\n"
            "directory must be new. Afterward, start the node and add other nodes with new\n"
            "data directories.\n\n"
            "Members of the old cluster are rejected. Fencing tokens and key versions issued\n"
            "by the old cluster are never reused.\n\n"
            "If the command is interrupted, run it again.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
        .rejects_empty = true,
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct config config = {0};
    struct errmsg errmsg = {""};
    enum err err = node_config_load(path, data_dir, &config, &errmsg);
    if (err == ERR_OK) {
        exit_code = restore(cli, argv[0], &config);
    } else {
        const char *hint = "Run moonkeeper init to create the configuration, and then retry";
        cli_fail(cli, err, errmsg.text, err == ERR_NOT_FOUND ? hint : NULL);
        exit_code = err == ERR_INVALID ? EXIT_USAGE : EXIT_ERROR;
    }
    config_close(&config);
    return exit_code;
}
