/* Tests the cost of watches, measured with a simulated clock that advances per Lua instruction. */
#include "host_fixture.h"

#define MK "local mk = require 'moonkeeper' local log, task = mk.log.info, mk.task\n"

/* A fake node on which each entry changes one key. */
struct kv_node {
    uint64_t last;        /* index of the last entry */
    uint64_t match_index; /* index of the entry that changes "key/7" instead of "other" */
    uint64_t first;       /* first index that is not compacted */
    uint64_t request;     /* ID of the pending request, or 0 */
    uint64_t from;        /* start index of the pending request */
};

static void write_change(struct buffer *out, const struct kv_node *node, uint64_t index)
{
    write_map(out, 3);
    write_u64_field(out, "index", index);
    write_text(out, "key");
    write_text(out, index == node->match_index ? "key/7" : "other");
    write_text(out, "after");
    write_map(out, 1);
    write_u64_field(out, "value", index);
}

static void reply_changes(struct fixture *f)
{
    struct kv_node *node = f->ctx;
    struct buffer out = {0};
    uint64_t request = node->request;
    if (request == 0 || node->from > node->last) {
        return;
    }
    if (node->from < node->first) {
        write_map(&out, 1);
        write_u64_field(&out, "compacted", node->first);
    } else {
        write_map(&out, 2);
        write_u64_field(&out, "next", node->last + 1);
        write_text(&out, "changes");
        write_array(&out, (uint32_t)(node->last + 1 - node->from));
        for (uint64_t index = node->from; index <= node->last; index++) {
            write_change(&out, node, index);
        }
    }
    node->request = 0;
    script_host_reply(f->host, request, ERR_OK, NULL, slice_copy(buffer_bytes(&out)));
    buffer_close(&out);
}

static void on_request(struct fixture *f, struct script_request *request)
{
    struct kv_node *node = f->ctx;
    if (strcmp(request->method, "changes") == 0) {
        struct reader r = reader_of(slice_bytes(request->params));
        read_array_of(&r, 3);
        read_skip(&r);
        node->from = read_u64(&r);
        node->request = request->id;
        reply_changes(f);
    }
}

static void open_with(struct fixture *f, struct kv_node *node)
{
    fixture_init(f);
    f->reply = on_request;
    f->ctx = node;
    struct script_options options = fixture_options(f);
    f->host = script_host_new(&options);
}

/* Returns the CPU time needed to dispatch 1,000 changes, only one of which matches a watch. */
static uint64_t busy_us(int watches)
{
    struct fixture f;
    struct kv_node node = {.match_index = 501};
    open_with(&f, &node);
    char source[512];
    snprintf(source, sizeof source,
             MK "local function follow(i)\n"
                "  for ev in mk.kv.watch('key/' .. i) do log(ev.key .. ' is ' .. ev.value) end\n"
                "end\n"
                "for i = 1, %d do task.spawn(follow, i) end",
             watches);
    load(&f, source);
    uint64_t began_us = f.now_us;
    node.last = 1000;
    reply_changes(&f);
    settle(&f);
    assert_logged(&f, "key/7 is 501");
    uint64_t busy = f.now_us - began_us;
    fixture_close(&f);
    return busy;
}

static void dispatch_cost_is_independent_of_unrelated_watches(void **state)
{
    (void)state;
    uint64_t few_us = busy_us(10);
    assert_in_range(few_us, 100, 5000);
    assert_in_range(busy_us(10000), 0, 2 * few_us);
}

static void watch_from_compacted_index_gets_gap(void **state)
{
    (void)state;
    struct fixture f;
    struct kv_node node = {0};
    open_with(&f, &node);
    load(&f, MK "for _, from in ipairs { 1, 9 } do\n"
                "  task.spawn(function()\n"
                "    for ev in mk.kv.watch('other', { from_index = from }) do\n"
                "      log(from .. ': ' .. ev.type .. ' ' .. ev.index)\n"
                "    end\n"
                "  end)\n"
                "end");
    node.last = 4;
    node.first = 4;
    reply_changes(&f);
    settle(&f);
    reply_changes(&f); /* The watch asks whether its own prefix has changed. */
    settle(&f);
    reply_changes(&f); /* It then tries to read the changes. */
    settle(&f);
    assert_logged(&f, "1: gap 0");
    node.last = 9;
    reply_changes(&f);
    settle(&f);
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(dispatch_cost_is_independent_of_unrelated_watches),
        cmocka_unit_test(watch_from_compacted_index_gets_gap),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}
