/* Commands with no effect, used to test log replication. */
#include <string.h>

#include "node/node_internal.h"
#include "wire/reader.h"
#include "wire/writer.h"

void node_test_entry_encode(struct bytes command, struct buffer *out)
{
    struct buffer payload = {0};
    write_array(&payload, 2); /* [name, arguments] */
    write_text(&payload, NODE_TEST_MACHINE);
    write_bin(&payload, command);
    const struct entry e = {
        .kind = ENTRY_COMMAND,
        .machine = bytes_of_string(NODE_TEST_MACHINE),
        .payload = buffer_bytes(&payload),
    };
    entry_encode(&e, out);
    buffer_close(&payload);
}

struct bytes node_test_entry_command(const struct entry *e)
{
    if (e->kind != ENTRY_COMMAND || !bytes_is(e->machine, NODE_TEST_MACHINE)) {
        return (struct bytes){0};
    }
    struct reader r = reader_of(e->payload);
    read_array_of(&r, 2);
    read_skip(&r);
    struct bytes command = read_str_or_bin(&r, e->payload.size);
    return reader_end(&r) == ERR_OK ? command : (struct bytes){0};
}

enum err test_entry_append(struct node *n, struct bytes command, struct raft_pos *at)
{
    batch_round(n); /* Flush earlier proposals to preserve order. */
    const struct proposals *p = &n->proposals;
    const bool has_backlog =
        !TAILQ_EMPTY(&p->queued) || p->windows.waiting_count > 0 || p->forwarded_count > 0;
    if (has_backlog && p->kv != KV_UNDECIDED) { /* A test entry need not wait for kv. */
        return ERR_BUSY;
    }
    struct buffer body = {0};
    struct entry e;
    node_test_entry_encode(command, &body);
    enum err err = entry_decode(buffer_bytes(&body), &e);
    if (err == ERR_OK) {
        err = batch_propose_entry(n, &e, NULL, at);
    }
    buffer_close(&body);
    return err == ERR_OK ? ERR_OK : ERR_BUSY;
}

const char *node_entry_kind_name(const struct entry *e)
{
    return node_test_entry_command(e).data != NULL ? "opaque" : entry_kind_name(e->kind);
}
