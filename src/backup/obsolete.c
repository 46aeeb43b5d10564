#include "backup/obsolete.h"

#include <stdio.h>
#include <string.h>

#include "machine/machine.h"
#include "node/apply/cluster_version.h"
#include "state/state.h"
#include "store/inspect.h"
#include "store/snapshot/reader.h"
#include "wire/entry.h"

enum { KV_VERSION_MIN = 2 }; /* Version of kv.sm.lua in release 0.4.0. */

struct findings {
    uint32_t version; /* Cluster version after the data that has been examined. */
    bool is_obsolete;
    struct errmsg machine_error; /* Reason why a state machine does not load, or "". */
};

/* Copies the cluster version and the sources of the state machines to the state in ctx. Both are
 * system records, which sort first, so ERR_CANCELED ends the scan at the first other key. */
static enum err copy_pair(void *ctx, struct bytes key, struct bytes value)
{
    if (key.size < 2 || key.data[0] != MACHINES_KEY_SYSTEM) {
        return ERR_CANCELED;
    }
    bool is_needed =
        key.data[1] == MACHINES_KEY_SOURCES || key.data[1] == MACHINES_KEY_CLUSTER_VERSION;
    return is_needed ? state_set(ctx, key, value) : ERR_OK;
}

static void examine_state(struct state *state, struct findings *out)
{
    struct errmsg errmsg = {""};
    struct machines *machines = machines_new(&(struct machines_options){.state = state}, &errmsg);
    out->version = machines_cluster_version(state);
    if (machines == NULL) {
        return;
    }
    if (machines_reload(machines, &errmsg) == ERR_CORRUPT) {
        out->is_obsolete = true;
        out->machine_error = errmsg;
    }
    /* A state without state machines is not obsolete at any version. The version of kv is checked
     * separately, because a leader upgrades kv just after the cluster version, and a snapshot can
     * fall in between. */
    struct machine_info info;
    for (size_t i = 0; machines_list(machines, i, &info); i++) {
        bool is_old_kv = strcmp(info.name, "kv") == 0 && info.version < KV_VERSION_MIN;
        if (out->version < MACHINES_CLUSTER_VERSION_MIN || is_old_kv) {
            out->is_obsolete = true;
        }
    }
    machines_free(machines);
}

/* Returns false if the file is unreadable. */
static bool examine_snapshot(const struct fs_port *fs, const char *name, struct findings *out)
{
    struct errmsg ignored;
    struct snapshot_reader reader;
    if (snapshot_reader_open(&reader, fs, name, SNAPSHOT_ANY_CLUSTER, &ignored) != ERR_OK) {
        return false;
    }
    struct state *state = state_new();
    enum err err = snapshot_reader_pairs(&reader, copy_pair, state, &ignored);
    bool is_readable = err == ERR_OK || err == ERR_CANCELED;
    if (is_readable) {
        examine_state(state, out);
    }
    state_free(state);
    snapshot_reader_close(&reader);
    return is_readable;
}

static void examine_entry(void *ctx, const struct inspected_entry *given)
{
    struct findings *found = ctx;
    struct entry e;
    if (entry_decode(given->body, &e) != ERR_OK) {
        return;
    }
    if (e.kind == ENTRY_VERSION && cluster_version_decode(&e) > found->version) {
        found->version = cluster_version_decode(&e);
    }
    found->is_obsolete |= cluster_version_is_obsolete(found->version, &e);
}

/* Returns ERR_VERSION with a remedy if the data is obsolete. first_step and last_step are
 * imperative phrases that begin and end the remedy. */
static enum err report(const struct findings *found, const char *subject, const char *first_step,
                       const char *last_step, struct errmsg *errmsg)
{
    if (!found->is_obsolete) {
        return ERR_OK;
    }
    const char *cause = found->machine_error.text;
    if (cause[0] != 0) {
        return err_format(errmsg, ERR_VERSION,
                          "%s needs the rules of release 0.3: %.160s. With release 0.4.0, %s, "
                          "install a corrected version of the state machine or remove it, and %s",
                          subject, cause, first_step, last_step);
    }
    return err_format(errmsg, ERR_VERSION,
                      "%s needs the rules of release 0.3 or earlier. With release 0.4.0, %s, wait "
                      "until moonkeeper status reports no problems, and %s",
                      subject, first_step, last_step);
}

struct newest_snapshot {
    char file[INSPECT_NAME_BYTES];
    uint64_t index; /* 0 if there is none. */
};

/* Snapshots are visited in ascending order, so the last intact one is the newest. */
static void keep_newest(void *ctx, const struct inspected_snapshot *snapshot)
{
    struct newest_snapshot *newest = ctx;
    if (snapshot->corruption == ERR_OK) {
        snprintf(newest->file, sizeof newest->file, "%s", snapshot->file);
        newest->index = snapshot->info.last.index;
    }
}

enum err obsolete_check_directory(const struct fs_port *fs, struct errmsg *errmsg)
{
    struct errmsg ignored;
    struct inspection *inspection;
    if (inspect_open(fs, false, &inspection, &ignored) != ERR_OK) {
        return ERR_OK;
    }
    struct findings found = {0};
    struct newest_snapshot newest = {0};
    inspect_snapshots(inspection, false, keep_newest, &newest, &ignored);
    /* The version at the start of the log is known only if nothing precedes it, or from a snapshot. */
    bool is_known = newest.index != 0 ? examine_snapshot(fs, newest.file, &found)
                                      : inspect_summary(inspection)->base.index == 0;
    if (is_known && found.version < MACHINES_CLUSTER_VERSION_MIN) {
        inspect_entries(inspection, newest.index + 1, UINT64_MAX, examine_entry, &found, &ignored);
    }
    inspect_close(inspection);
    return report(&found, fs->v->path(fs->ctx), "start the cluster",
                  "run moonkeeper snapshot save on each node", errmsg);
}

enum err obsolete_check_backup(const struct fs_port *fs, const char *name, struct errmsg *errmsg)
{
    struct findings found = {0};
    examine_snapshot(fs, name, &found);
    return report(&found, name, "restore it and start the node", "create a new backup", errmsg);
}
