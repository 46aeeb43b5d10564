#include "wire/handshake.h"

#include <inttypes.h>
#include <string.h>

#include "wire/reader.h"
#include "wire/writer.h"

static const char magic[] = "moonkeeper";
static const char proof_tag[] = "proof";

enum {
    PREAMBLE_FIELDS = 2, /* magic and version */
    SELF_FIELDS = 8,
    PROOF_FIELDS = PREAMBLE_FIELDS + 2,
    HELLO_FIELDS = PREAMBLE_FIELDS + SELF_FIELDS,
    REPLY_FIELDS = PREAMBLE_FIELDS + 2 + SELF_FIELDS,
};

static void write_preamble(struct buffer *out, uint32_t fields, uint64_t version)
{
    write_array(out, fields);
    write_text(out, magic);
    write_u64(out, version);
}

static void write_self(struct buffer *out, const struct handshake *h)
{
    write_u64(out, h->cluster_id);
    write_text(out, h->cluster);
    write_u64(out, h->node_id);
    write_text(out, h->node);
    write_u64(out, h->bootstrap_hash);
    write_bin(out, bytes_of(h->incarnation.hash, sizeof h->incarnation.hash));
    write_u64(out, h->last.term);
    write_u64(out, h->last.index);
}

/* Checks the version before the field count, so that a different version is reported as
 * ERR_VERSION. */
static void read_preamble(struct reader *r, uint32_t fields)
{
    uint32_t count = read_array(r);
    struct bytes word = read_str(r, sizeof magic - 1);
    uint64_t version = read_u64(r);
    if (r->err != ERR_OK) {
        return;
    }
    if (!bytes_is(word, magic)) {
        reader_fail(r, ERR_INVALID);
    } else if (version != HANDSHAKE_VERSION) {
        reader_fail(r, ERR_VERSION);
    } else if (count != fields) {
        reader_fail(r, ERR_INVALID);
    }
}

enum err handshake_check_version(struct bytes frame, struct errmsg *errmsg)
{
    struct reader r = reader_of(frame);
    read_array(&r);
    struct bytes word = read_str(&r, sizeof magic - 1);
    const uint64_t version = read_u64(&r);
    if (r.err != ERR_OK || !bytes_is(word, magic) || version == HANDSHAKE_VERSION) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_VERSION,
                      "release " MK_VERSION " does not support peer protocol %" PRIu64
                      "; upgrade the older nodes, one series at a time",
                      version);
}

static void read_self(struct reader *r, struct handshake *out)
{
    out->cluster_id = read_u64(r);
    read_text(r, out->cluster, sizeof out->cluster);
    out->node_id = read_u64(r);
    read_text(r, out->node, sizeof out->node);
    out->bootstrap_hash = read_u64(r);
    read_fixed_bin(r, out->incarnation.hash, sizeof out->incarnation.hash);
    out->last.term = read_u64(r);
    out->last.index = read_u64(r);
}

void handshake_proof_encode(const uint8_t proof[HANDSHAKE_PROOF_BYTES], struct buffer *out)
{
    write_preamble(out, PROOF_FIELDS, HANDSHAKE_VERSION);
    write_text(out, proof_tag);
    write_bin(out, bytes_of(proof, HANDSHAKE_PROOF_BYTES));
}

enum err handshake_proof_decode(struct bytes frame, uint8_t out[HANDSHAKE_PROOF_BYTES])
{
    struct reader r = reader_of(frame);
    read_preamble(&r, PROOF_FIELDS);
    if (!bytes_is(read_str(&r, sizeof proof_tag - 1), proof_tag)) {
        reader_fail(&r, ERR_INVALID);
    }
    read_fixed_bin(&r, out, HANDSHAKE_PROOF_BYTES);
    return reader_end(&r);
}

void handshake_encode(const struct handshake *h, struct buffer *out)
{
    write_preamble(out, HELLO_FIELDS, HANDSHAKE_VERSION);
    write_self(out, h);
}

enum err handshake_decode(struct bytes frame, struct handshake *out)
{
    struct reader r = reader_of(frame);
    *out = (struct handshake){0};
    read_preamble(&r, HELLO_FIELDS);
    read_self(&r, out);
    if (r.err == ERR_OK && out->node_id == 0) {
        reader_fail(&r, ERR_INVALID);
    }
    return reader_end(&r);
}

void handshake_reply_encode(const struct handshake_reply *reply, struct buffer *out)
{
    write_preamble(out, REPLY_FIELDS, HANDSHAKE_VERSION);
    write_text(out, err_name(reply->verdict));
    write_text(out, reply->message);
    write_self(out, &reply->self);
}

enum err handshake_reply_decode(struct bytes frame, struct handshake_reply *out)
{
    struct reader r = reader_of(frame);
    *out = (struct handshake_reply){0};
    read_preamble(&r, REPLY_FIELDS);
    char verdict[64];
    read_text(&r, verdict, sizeof verdict);
    read_text(&r, out->message, sizeof out->message);
    read_self(&r, &out->self);
    /* Only a rejection may omit the identity of the responder. */
    if (r.err == ERR_OK && out->self.node_id == 0 && strcmp(verdict, err_name(ERR_OK)) == 0) {
        reader_fail(&r, ERR_INVALID);
    }
    enum err e = reader_end(&r);
    out->verdict = e == ERR_OK ? err_from_name(verdict) : ERR_INVALID;
    if (out->verdict == ERR_COUNT) { /* The name is unknown to this release. */
        out->verdict = ERR_INVALID;
    }
    return e;
}
