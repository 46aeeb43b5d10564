#include "scenario/write_log.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/min.h"
#include "node/core/promise_file.h"
#include "node/node.h"
#include "scenario/target.h"
#include "store/inline_disk.h"
#include "store/store.h"

struct write_state {
    bool durable;
    enum err err;
    struct errmsg *errmsg;
};

static void on_durable(void *ctx, uint64_t write_seq, struct store_pos last)
{
    struct write_state *state = ctx;
    (void)write_seq;
    (void)last;
    state->durable = true;
}

static void on_failed(void *ctx, enum err err, const struct errmsg *errmsg)
{
    struct write_state *state = ctx;
    state->err = err_format(state->errmsg, err, "%s", errmsg->text);
}

static struct store_entry *make_entries(const struct write_log *w)
{
    struct store_entry *entries = alloc_zeroed(w->count, sizeof *entries);
    struct buffer body = {0};
    for (uint32_t i = 0; i < w->count; i++) {
        char text[48];
        snprintf(text, sizeof text, "%" PRIu32 ".%" PRIu64, i + 1, w->terms[i]);
        buffer_clear(&body);
        node_test_entry_encode(bytes_of_string(text), &body);
        entries[i] =
            (struct store_entry){.term = w->terms[i], .body = slice_copy(buffer_bytes(&body))};
    }
    buffer_close(&body);
    return entries;
}

enum err write_log(const struct write_log *w, struct errmsg *errmsg)
{
    struct inline_disk disk;
    inline_disk_init(&disk);
    struct write_state write_state = {.errmsg = errmsg};
    const struct membership_member *node = &w->first->at[w->node];
    struct buffer bootstrap = {0};
    membership_encode(w->first, &bootstrap);
    const struct store_options options = {
        .fs = w->fs,
        .disk = &disk.port,
        .entropy = w->entropy,
        .cluster_id = 1,
        .bootstrap = buffer_bytes(&bootstrap),
        .node_id = node->id,
        .cluster_name = w->cluster,
        .node_name = node->name,
        .ctx = &write_state,
        .durable = on_durable,
        .failed = on_failed,
    };
    struct store *store;
    struct store_recovered recovered;
    enum err err = store_open(&options, &store, &recovered, errmsg);
    buffer_close(&bootstrap);
    if (err != ERR_OK) {
        return err;
    }
    struct store_entry *entries = make_entries(w);
    store_write(store, &(struct store_write){.write_seq = 1,
                                             .hard_state = true,
                                             .term = w->term,
                                             .lo = 1,
                                             .count = w->count,
                                             .entries = entries});
    inline_disk_run(&disk);
    store_close(store);
    for (uint32_t i = 0; i < w->count; i++) {
        slice_close(&entries[i].body);
    }
    free(entries);
    if (write_state.err != ERR_OK) {
        return write_state.err;
    }
    if (write_state.durable) {
        return promise_file_write(w->fs, 0, errmsg); /* The node has never made a promise. */
    }
    /* A write that has neither failed nor completed is waiting for space. */
    return err_format(errmsg, ERR_NO_SPACE, "cannot write the log of %s: no space left",
                      node->name);
}

uint64_t write_log_highest_term(const struct target_log *logs, uint32_t logs_count)
{
    uint64_t term = 0;
    for (uint32_t i = 0; i < logs_count; i++) {
        if (logs[i].count > 0) {
            term = max_u64(term, logs[i].terms[logs[i].count - 1]);
        }
    }
    return term;
}
