/* A fake node that reports committed entries to the script host, and serves its reads. */
#ifndef MK_TESTS_COMMIT_FEEDER_H
#define MK_TESTS_COMMIT_FEEDER_H

#include "base/min.h"
#include "host_fixture.h"
#include "wire/entry.h"
#include "wire/view.h"

/* A log of `count` committed commands. The entries up to f->view.last_applied have been applied. */
struct feeder {
    uint64_t count;
    uint64_t compacted; /* last index that is gone */
    uint64_t reads;
};

static inline struct slice encode_entry(uint64_t index)
{
    struct buffer body = {0};
    struct buffer payload = {0};
    write_array(&payload, 2);
    write_text(&payload, "add");
    write_u64(&payload, index * 10);
    entry_encode(&(struct entry){.kind = ENTRY_COMMAND,
                                 .machine = bytes_of_string("m"),
                                 .cluster_time_ms = (int64_t)index,
                                 .payload = buffer_bytes(&payload)},
                 &body);
    const struct slice entry = slice_copy(buffer_bytes(&body));
    buffer_close(&body);
    buffer_close(&payload);
    return entry;
}

static inline void on_request(struct fixture *f, struct script_request *request)
{
    enum { BATCH_MAX = 100 };
    struct feeder *node = f->ctx;
    if (strcmp(request->method, "read_commits") != 0) {
        return;
    }
    const uint64_t from = view_as_u64(view_at(slice_bytes(request->params), 0));
    assert_in_range(from, 1, f->view.last_applied);
    node->reads++;
    const uint64_t count =
        from <= node->compacted ? 0 : min_u64(f->view.last_applied + 1 - from, BATCH_MAX);
    struct buffer reply = {0};
    write_array(&reply, (uint32_t)(1 + 3 * count));
    write_u64(&reply, max_u64(from, node->compacted + 1));
    for (uint64_t index = from; index < from + count; index++) {
        struct slice entry = encode_entry(index);
        write_u64(&reply, 2);
        write_u64(&reply, 0);
        write_bin(&reply, slice_bytes(entry));
        slice_close(&entry);
    }
    script_host_reply(f->host, request->id, ERR_OK, NULL, slice_copy(buffer_bytes(&reply)));
    buffer_close(&reply);
}

/* Applies at most this many entries. */
static inline void feed_some(struct fixture *f, int most)
{
    const struct feeder *node = f->ctx;
    while (f->view.last_applied < node->count && most-- > 0) {
        const uint64_t index = ++f->view.last_applied;
        struct script_commit commit = {.index = index, .term = 2, .entry = encode_entry(index)};
        script_host_commit(f->host, &commit);
        slice_close(&commit.entry);
    }
}

static inline void open_with_feeder(struct fixture *f, struct feeder *node, uint32_t commits_max)
{
    fixture_init(f);
    f->reply = on_request;
    f->ctx = node;
    struct script_options options = fixture_options(f);
    options.limits.commits_max = commits_max;
    options.ctx = f;
    f->host = script_host_new(&options);
}

/* Like open_with_feeder(), for a node that has applied some entries before the scripts start. */
static inline void open_with_applied(struct fixture *f, struct feeder *node, uint64_t last_applied)
{
    open_with_feeder(f, node, 0);
    script_host_skip_commits(f->host, last_applied);
    f->view.last_applied = f->view.start_index = last_applied;
    set_view(f);
}

#endif
