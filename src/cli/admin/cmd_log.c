/* moonkeeper log: inspects and verifies a data directory. Access is read-only and takes no lock, so
 * the node may be running. */
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>

#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/table.h"
#include "cli/utc.h"
#include "os/posix_fs.h"
#include "store/inspect.h"
#include "wire/entry.h"
#include "wire/map.h"
#include "wire/view.h"
#include "wire/writer.h"

/* The largest index that a user can give, so that the end of a half-open range cannot overflow. */
#define LISTED_INDEX_MAX (UINT64_MAX - 1)

/* The kind of an entry that cannot be decoded. */
#define KIND_UNREADABLE ENTRY_KIND_COUNT

/* What to list of the log entries. */
struct selection {
    uint64_t from, to; /* both inclusive */
    bool shows_args;   /* Arguments may be confidential, so they are listed only on request. */
};

struct log_report {
    struct cli *cli;
    struct inspection *inspection;
    const struct inspected *summary;
    long pid; /* node using the directory, or 0 */
    struct selection selection;
    bool verify; /* Check the contents of the snapshots, and list no entries. */

    uint32_t snapshots_count;
    uint32_t corrupt_count;  /* number of corruption errors in the log and the snapshots */
    struct buffer snapshots; /* MessagePack maps */
    struct buffer entries;   /* MessagePack maps */
    uint64_t entries_count;
    struct table *table; /* the entries for -o table; valid only during list_entries() */
    char first_corruption[sizeof((struct errmsg *)0)->text];
};

/* ---- lock detection -------------------------------------------------------------------------- */

/* Returns the PID in a line of /proc/locks if it describes an exclusive flock(2) on the file, or
 * else 0. Example: "1: FLOCK ADVISORY WRITE 1234 08:01:5678 0 EOF". */
static long parse_lock_holder(const char *line, const struct stat *file)
{
    long pid;
    unsigned device_major, device_minor;
    unsigned long long inode;
    if (sscanf(line, "%*d: FLOCK %*s WRITE %ld %x:%x:%llu", &pid, &device_major, &device_minor,
               &inode) != 4) {
        return 0;
    }
    const bool is_same_file = inode == file->st_ino && device_major == major(file->st_dev) &&
                              device_minor == minor(file->st_dev);
    return is_same_file ? pid : 0;
}

/* Returns the PID holding the directory lock, or 0. Reads /proc/locks because taking the lock even
 * briefly could prevent a node from starting. */
static long find_lock_holder(const char *directory)
{
    char path[4096], line[256];
    struct stat lock;
    long found = 0;
    int size = snprintf(path, sizeof path, "%s/lock", directory);
    if (size < 0 || (size_t)size >= sizeof path || stat(path, &lock) != 0) {
        return 0;
    }
    FILE *locks = fopen("/proc/locks", "re");
    if (locks == NULL) {
        return 0;
    }
    while (found == 0 && fgets(line, sizeof line, locks) != NULL) {
        found = parse_lock_holder(line, &lock);
    }
    fclose(locks);
    return found;
}

/* ---- helpers --------------------------------------------------------------------------------- */

static void record_corruption(struct log_report *report, const char *errmsg)
{
    if (report->corrupt_count == 0) {
        snprintf(report->first_corruption, sizeof report->first_corruption, "%s", errmsg);
    }
    report->corrupt_count++;
}

static const char *verdict(const struct log_report *report)
{
    if (report->corrupt_count > 0) {
        return "corrupt";
    }
    return report->summary->torn ? "torn" : "valid";
}

static const char *kind_label(enum entry_kind kind)
{
    return kind == KIND_UNREADABLE ? "unreadable" : entry_kind_name(kind);
}

static void write_text_or_nil(struct buffer *out, const char *key, const char *value)
{
    write_text(out, key);
    if (value != NULL) {
        write_text(out, value);
    } else {
        write_nil(out);
    }
}

static bool parse_index(const char *text, uint64_t *out)
{
    return cli_parse_number(text, LISTED_INDEX_MAX, out);
}

/* ---- snapshots ------------------------------------------------------------------------------ */

static void write_snapshot(const struct inspected_snapshot *snapshot, struct buffer *out)
{
    struct open_map map = map_begin(out);
    write_text_field(out, "file", snapshot->file);
    write_u64_field(out, "index", snapshot->info.last.index);
    write_u64_field(out, "term", snapshot->info.last.term);
    write_u64_field(out, "bytes", snapshot->info.bytes);
    write_u64_field(out, "pairs", snapshot->info.pairs);
    write_text_or_nil(out, "corruption",
                      snapshot->corruption != ERR_OK ? snapshot->errmsg.text : NULL);
    map_end(map);
}

static void print_snapshot(const struct inspected_snapshot *snapshot, bool is_verified)
{
    if (snapshot->corruption != ERR_OK) {
        printf("snapshot  %s: corrupt\n", snapshot->file);
        return;
    }
    printf("snapshot  %s: up to entry %" PRIu64 " of term %" PRIu64 ", %" PRIu64 " keys, %" PRIu64
           " bytes%s\n",
           snapshot->file, snapshot->info.last.index, snapshot->info.last.term,
           snapshot->info.pairs, snapshot->info.bytes, is_verified ? ", verified" : "");
}

static void on_snapshot(void *ctx, const struct inspected_snapshot *snapshot)
{
    struct log_report *report = ctx;
    report->snapshots_count++;
    if (snapshot->corruption != ERR_OK) {
        record_corruption(report, snapshot->errmsg.text);
    }
    write_snapshot(snapshot, &report->snapshots);
    if (report->cli->output == OUTPUT_TABLE) {
        print_snapshot(snapshot, report->verify);
    }
}

/* ---- entries -------------------------------------------------------------------------------- */

/* A command summary such as "set color" and its user. Empty for other entry kinds. */
struct entry_summary {
    char text[160], user[80];
    struct bytes args; /* MessagePack; points into the entry */
};

/* Copies the key, prefix or name that a command acts on, or "" if it has none. For a transaction,
 * this is the key of its first operation. */
static void find_subject(struct bytes args, char *out, size_t capacity)
{
    const struct bytes first_operation = view_at(view_get(args, "ops"), 0);
    view_text(first_operation.size > 0 ? first_operation : args, "key", out, capacity);
    if (*out == 0) {
        view_text(args, "prefix", out, capacity);
    }
    if (*out == 0) {
        view_text(args, "name", out, capacity);
    }
}

static void summarize_entry(const struct entry *e, struct entry_summary *out)
{
    struct entry_origin origin = {0};
    char name[40], subject[100];
    *out = (struct entry_summary){0};
    if (e->kind != ENTRY_COMMAND) {
        return;
    }
    struct bytes command = entry_command(e->payload, &origin), args = view_at(command, 1);
    out->args = args;
    view_as_text(view_at(command, 0), name, sizeof name);
    find_subject(args, subject, sizeof subject);
    snprintf(out->text, sizeof out->text, "%s%s%s", name, subject[0] != 0 ? " " : "", subject);
    snprintf(out->user, sizeof out->user, "%.*s", (int)origin.user.size,
             (const char *)origin.user.data);
}

/* An entry with the fields that both output formats list. */
struct listed_entry {
    const struct inspected_entry *stored;
    struct entry decoded;
    char machine[ENTRY_MACHINE_NAME_MAX + 1];
    struct entry_summary summary;
};

static void write_entry(const struct listed_entry *entry, bool shows_args, struct buffer *out)
{
    const struct entry_summary *summary = &entry->summary;
    struct open_map map = map_begin(out);
    write_u64_field(out, "index", entry->stored->index);
    write_u64_field(out, "term", entry->stored->term);
    write_text_field(out, "kind", kind_label(entry->decoded.kind));
    write_text_or_nil(out, "machine", entry->machine[0] != 0 ? entry->machine : NULL);
    write_text_or_nil(out, "command", summary->text[0] != 0 ? summary->text : NULL);
    write_text_or_nil(out, "user", summary->user[0] != 0 ? summary->user : NULL);
    if (shows_args && summary->args.size > 0) {
        write_text(out, "args");
        write_raw(out, summary->args);
    }
    write_u64_field(out, "bytes", entry->stored->body.size);
    write_u64_field(out, "cluster_time_ms", (uint64_t)entry->decoded.cluster_time_ms);
    write_u64_field(out, "wall_ms", (uint64_t)entry->decoded.wall_ms);
    write_text_field(out, "file", entry->stored->file);
    write_u64_field(out, "offset", entry->stored->offset);
    map_end(map);
}

static void add_entry_row(const struct listed_entry *entry, struct table *table)
{
    const enum entry_kind kind = entry->decoded.kind;
    char time_text[UTC_TEXT_BYTES];
    utc_text(entry->decoded.wall_ms, time_text);
    table_cell(table, TABLE_PLAIN, "%" PRIu64, entry->stored->index);
    table_cell(table, TABLE_PLAIN, "%" PRIu64, entry->stored->term);
    table_cell(table, kind == KIND_UNREADABLE ? TABLE_BAD : TABLE_PLAIN, "%s", kind_label(kind));
    table_cell(table, TABLE_PLAIN, "%s", entry->decoded.wall_ms > 0 ? time_text : "-");
    table_cell(table, TABLE_PLAIN, "%s", entry->machine);
    table_cell(table, TABLE_PLAIN, "%s", entry->summary.text);
    table_cell(table, TABLE_PLAIN, "%s", entry->summary.user);
    table_cell(table, TABLE_PLAIN, "%zu", entry->stored->body.size);
    table_cell(table, TABLE_DIM, "%s", entry->stored->file);
    table_cell(table, TABLE_DIM, "%" PRIu64, entry->stored->offset);
}

static void on_entry(void *ctx, const struct inspected_entry *stored)
{
    struct log_report *report = ctx;
    struct listed_entry entry = {.stored = stored, .decoded = {.kind = KIND_UNREADABLE}};
    if (entry_decode(stored->body, &entry.decoded) != ERR_OK) {
        entry.decoded = (struct entry){.kind = KIND_UNREADABLE};
    }
    snprintf(entry.machine, sizeof entry.machine, "%.*s", (int)entry.decoded.machine.size,
             (const char *)entry.decoded.machine.data);
    summarize_entry(&entry.decoded, &entry.summary);
    report->entries_count++;
    if (report->cli->output == OUTPUT_JSON) {
        write_entry(&entry, report->selection.shows_args, &report->entries);
    } else {
        add_entry_row(&entry, report->table);
    }
}

static enum err list_entries(struct log_report *report, struct errmsg *errmsg)
{
    report->table = table_new(">INDEX|>TERM|KIND|TIME|MACHINE|COMMAND|USER|>BYTES|FILE|>OFFSET",
                              report->cli->color);
    enum err err = inspect_entries(report->inspection, report->selection.from,
                                   report->selection.to + 1, on_entry, report, errmsg);
    if (report->cli->output == OUTPUT_TABLE && report->entries_count > 0) {
        printf("\n");
        table_print(report->table, stdout);
    }
    table_free(report->table);
    return err;
}

/* ---- printing ------------------------------------------------------------------------------- */

static void print_segments(const struct log_report *report)
{
    struct table *t =
        table_new("SEGMENT|>FIRST|>LAST|>ENTRIES|>BYTES USED|>OF", report->cli->color);
    for (size_t i = 0; i < report->summary->segments_count; i++) {
        struct inspected_segment segment;
        inspect_segment(report->inspection, i, &segment);
        table_cell(t, TABLE_PLAIN, "%s", segment.file);
        if (segment.count > 0) {
            table_cell(t, TABLE_PLAIN, "%" PRIu64, segment.first_index);
            table_cell(t, TABLE_PLAIN, "%" PRIu64, segment.first_index + segment.count - 1);
        } else {
            table_cell(t, TABLE_DIM, "-");
            table_cell(t, TABLE_DIM, "-");
        }
        table_cell(t, TABLE_PLAIN, "%" PRIu64, segment.count);
        table_cell(t, TABLE_PLAIN, "%" PRIu64, segment.end_bytes);
        table_cell(t, TABLE_PLAIN, "%" PRIu64, segment.file_bytes);
    }
    printf("\n");
    table_print(t, stdout);
    table_free(t);
}

static void print_header(const struct log_report *report)
{
    const struct inspected *summary = report->summary;
    char uuid[UUID_TEXT_BYTES];
    uuid_format(summary->identity.uuid, uuid);
    printf("node      %s of cluster %s, storage %s\n", summary->identity.node_name,
           summary->identity.cluster_name, uuid);
    if (report->pid > 0) {
        printf("in use    by process %ld; files may change while being read\n", report->pid);
    }
    printf("term      %" PRIu64 ", ", summary->term);
    if (summary->vote == 0) {
        printf("no vote cast\n");
    } else if (summary->vote == summary->identity.node_id) {
        printf("voted for itself\n");
    } else {
        printf("voted for the node with id %016" PRIx64 "\n", summary->vote);
    }
    if (summary->first <= summary->last.index) {
        printf("log       entries %" PRIu64 " to %" PRIu64 "\n", summary->first,
               summary->last.index);
    } else {
        printf("log       no entries after %" PRIu64 "\n", summary->last.index);
    }
}

static void print_verdict(const struct log_report *report)
{
    const struct inspected *summary = report->summary;
    if (summary->torn) {
        printf("torn      the last write, at byte %" PRIu64 " of %s: %s\n", summary->torn_offset,
               summary->torn_file,
               report->pid > 0
                   ? "the write may still be in progress"
                   : "it was never acknowledged and will be truncated at the next start");
    }
    if (report->corrupt_count == 0) {
        printf("valid     %s\n", report->verify
                                     ? "all log and snapshot checksums verified"
                                     : "log verified; use --verify to also check the snapshots");
    }
}

static void write_segments(const struct log_report *report, struct buffer *out)
{
    write_text(out, "segments");
    write_array(out, (uint32_t)report->summary->segments_count);
    for (size_t i = 0; i < report->summary->segments_count; i++) {
        struct inspected_segment segment;
        inspect_segment(report->inspection, i, &segment);
        struct open_map map = map_begin(out);
        write_text_field(out, "file", segment.file);
        write_u64_field(out, "first_index", segment.first_index);
        write_u64_field(out, "entries", segment.count);
        write_u64_field(out, "used_bytes", segment.end_bytes);
        write_u64_field(out, "file_bytes", segment.file_bytes);
        map_end(map);
    }
}

static void write_position(struct buffer *out, const char *key, struct store_pos at)
{
    write_text(out, key);
    write_map(out, 2);
    write_u64_field(out, "index", at.index);
    write_u64_field(out, "term", at.term);
}

static void write_torn(const struct inspected *summary, struct buffer *out)
{
    write_text(out, "torn");
    if (summary->torn) {
        write_map(out, 2);
        write_text_field(out, "file", summary->torn_file);
        write_u64_field(out, "offset", summary->torn_offset);
    } else {
        write_nil(out);
    }
}

static int print_json(const struct log_report *report)
{
    const struct inspected *summary = report->summary;
    struct buffer out = {0};
    char uuid[UUID_TEXT_BYTES], vote[17];
    uuid_format(summary->identity.uuid, uuid);
    snprintf(vote, sizeof vote, "%016" PRIx64, summary->vote);
    struct open_map map = map_begin(&out);
    write_text_field(&out, "verdict", verdict(report));
    write_text_field(&out, "cluster", summary->identity.cluster_name);
    write_text_field(&out, "node", summary->identity.node_name);
    write_text_field(&out, "storage", uuid);
    write_text(&out, "process");
    if (report->pid > 0) {
        write_u64(&out, (uint64_t)report->pid);
    } else {
        write_nil(&out);
    }
    write_u64_field(&out, "term", summary->term);
    write_text_or_nil(&out, "vote", summary->vote != 0 ? vote : NULL);
    write_position(&out, "base", summary->base);
    write_position(&out, "last", summary->last);
    write_torn(summary, &out);
    write_text_or_nil(&out, "corruption",
                      report->corrupt_count > 0 ? report->first_corruption : NULL);
    write_segments(report, &out);
    write_text(&out, "snapshots");
    write_array(&out, report->snapshots_count);
    buffer_add_bytes(&out, buffer_bytes(&report->snapshots));
    if (!report->verify) {
        write_text(&out, "entries");
        write_array(&out, (uint32_t)report->entries_count);
        buffer_add_bytes(&out, buffer_bytes(&report->entries));
    }
    map_end(map);
    int exit_code = client_print(report->cli, buffer_bytes(&out));
    buffer_close(&out);
    return exit_code;
}

/* ---- log DIR --------------------------------------------------------------------------------- */

/* For -o table, also prints everything that precedes the entries. Each snapshot prints its own line
 * while it is examined, and the verdict depends on all of them. */
static enum err examine_snapshots(struct log_report *report, struct errmsg *errmsg)
{
    if (report->cli->output != OUTPUT_TABLE) {
        return inspect_snapshots(report->inspection, report->verify, on_snapshot, report, errmsg);
    }
    print_header(report);
    enum err err =
        inspect_snapshots(report->inspection, report->verify, on_snapshot, report, errmsg);
    if (err == ERR_OK) {
        print_verdict(report);
    }
    print_segments(report);
    return err;
}

/* Examines the snapshots and the entries, prints the report, and returns the exit code. */
static int print_report(struct log_report *report)
{
    struct errmsg errmsg = {""};
    enum err err = examine_snapshots(report, &errmsg);
    if (err == ERR_OK && !report->verify && report->cli->output != OUTPUT_SIMPLE) {
        err = list_entries(report, &errmsg);
    }
    if (err != ERR_OK) {
        return cli_fail(report->cli, err, errmsg.text, NULL);
    }
    int exit_code = EXIT_OK;
    if (report->cli->output == OUTPUT_JSON) {
        exit_code = print_json(report);
    } else if (report->cli->output == OUTPUT_SIMPLE) {
        printf("%s\n", verdict(report));
    }
    if (report->corrupt_count > 0) {
        return cli_fail(report->cli, ERR_CORRUPT, report->first_corruption, NULL);
    }
    return exit_code;
}

static int inspect(struct cli *cli, const char *directory, struct selection selection, bool verify)
{
    struct posix_fs *fs;
    struct errmsg errmsg = {""};
    enum err err = posix_fs_open_existing(directory, &fs, &errmsg);
    if (err != ERR_OK) {
        return cli_fail(cli, err, errmsg.text, "Specify the data_dir of the node's configuration");
    }
    struct log_report report = {.cli = cli, .selection = selection, .verify = verify};
    report.pid = find_lock_holder(directory);
    err = inspect_open(posix_fs_port(fs), report.pid > 0, &report.inspection, &errmsg);
    int exit_code;
    if (err == ERR_OK) {
        report.summary = inspect_summary(report.inspection);
        if (report.summary->corruption != ERR_OK) {
            record_corruption(&report, report.summary->errmsg.text);
        }
        exit_code = print_report(&report);
    } else {
        const char *hint =
            "Specify the data_dir of the node's configuration. Under moonkeeper dev, "
            "that is DIR/n1";
        exit_code = cli_fail(cli, err, errmsg.text, err == ERR_NOT_FOUND ? hint : NULL);
    }
    buffer_close(&report.snapshots);
    buffer_close(&report.entries);
    inspect_close(report.inspection);
    posix_fs_close(fs);
    return exit_code;
}

/* ---- log skip -------------------------------------------------------------------------------- */

static void print_skipped(const struct cli *cli, uint64_t index, struct bytes result)
{
    if (cli->output == OUTPUT_TABLE) {
        printf("entry %" PRIu64 " is skipped on all nodes\n", index);
    } else if (cli->output == OUTPUT_SIMPLE) {
        printf("%" PRIu64 "\n", index);
    } else {
        struct buffer out = {0};
        struct open_map map = map_begin(&out);
        write_u64_field(&out, "index", index);
        write_u64_field(&out, "at", view_u64(result, "at"));
        write_bool_field(&out, "changed", true);
        client_print_json_take(cli, map);
    }
}

/* Implements `log skip INDEX`, which acts on the running cluster. */
static int skip_entry(struct cli *cli, const char *text, bool force)
{
    uint64_t index;
    if (!parse_index(text, &index) || index == 0) {
        return cli_usage_error(cli, "log skip: invalid log index \"%s\"", text);
    }
    struct buffer params = {0}, result = {0};
    write_array(&params, 3);
    write_u64(&params, index);
    write_bool(&params, force);
    write_u64(&params, cli->timeout_ms);
    int exit_code = client_request(cli, "log_skip", buffer_bytes(&params), &result);
    if (exit_code == EXIT_OK) {
        print_skipped(cli, index, buffer_bytes(&result));
    }
    buffer_close(&params);
    buffer_close(&result);
    return exit_code;
}

/* ---- subcommand ------------------------------------------------------------------------------ */

int cmd_log(struct cli *cli, int argc, char **argv)
{
    const char *from = NULL, *to = NULL;
    bool verify = false, force = false, shows_args = false;
    const struct flag flags[] = {
        {"from", 0, "INDEX", "first entry to list", &from, NULL},
        {"to", 0, "INDEX", "last entry to list", &to, NULL},
        {"args", 0, NULL, "with -o json, list the arguments of commands", NULL, &shows_args},
        {"verify", 0, NULL, "also verify snapshots; do not list entries", NULL, &verify},
        {"force", 0, NULL, "skip even if a member's progress cannot be checked", NULL, &force},
    };
    const struct usage usage = {
        .synopsis = "log DIR | log skip INDEX",
        .keywords = "skip",
        .description =
            "Show the term, vote, log segments, entries and snapshots in a data directory.\n"
            "All log checksums are verified; --verify also checks the snapshots. A torn final\n"
            "write is normal after a crash. Corruption is reported with its file and offset.\n\n"
            "The command is read-only and takes no lock, so the node may be running.\n\n"
            "To list writes made at 02:13 UTC (USER is empty for administrators and apps):\n"
            "    moonkeeper log /var/lib/moonkeeper | grep T02:13\n\n"
            "Exit code: 0 valid or torn, 1 corrupt or unreadable.\n\n"
            "log skip INDEX makes all nodes reject an entry that none of them can apply and\n"
            "continue with the next. moonkeeper status shows the index.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 2,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    bool skips = strcmp(argv[0], "skip") == 0;
    if (count == 2 && skips) {
        return skip_entry(cli, argv[1], force);
    }
    if (count == 2 || skips || force) {
        return cli_usage_error(cli, "usage: log DIR, or log skip INDEX [--force]%s",
                               skips ? "; for a directory with that name, use ./skip" : "");
    }
    if (shows_args && cli->output != OUTPUT_JSON) {
        return cli_usage_error(cli, "--args requires -o json");
    }
    struct selection selection = {.from = 0, .to = LISTED_INDEX_MAX, .shows_args = shows_args};
    if (from != NULL && !parse_index(from, &selection.from)) {
        return cli_usage_error(cli, "invalid --from \"%s\": must be a log index", from);
    }
    if (to != NULL && !parse_index(to, &selection.to)) {
        return cli_usage_error(cli, "invalid --to \"%s\": must be a log index", to);
    }
    return inspect(cli, argv[0], selection, verify);
}
