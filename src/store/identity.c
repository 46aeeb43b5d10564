#include "store/identity.h"

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "store/small_file.h"

#define FIRST_LINE "moonkeeper data directory, format "

enum { FORMAT_VERSION = 3 };

void uuid_format(const uint8_t uuid[STORE_UUID_BYTES], char out[UUID_TEXT_BYTES])
{
    for (size_t i = 0; i < STORE_UUID_BYTES; i++) {
        snprintf(out + 2 * i, 3, "%02x", uuid[i]);
    }
}

static int digit_value(char c)
{
    if (c >= '0' && c <= '9') {
        return c - '0';
    }
    return c >= 'a' && c <= 'f' ? c - 'a' + 10 : -1;
}

/* The name as far as it can stand between quotes in a line; the id if there is none. */
static void printable(const char *name, uint64_t id, char out[STORE_NAME_BYTES])
{
    if (name == NULL || name[0] == 0) {
        snprintf(out, STORE_NAME_BYTES, "%" PRIx64, id);
        return;
    }
    size_t i = 0;
    for (; i + 1 < STORE_NAME_BYTES && name[i] != 0; i++) {
        out[i] = isprint((unsigned char)name[i]) && name[i] != '"' ? name[i] : '?';
    }
    out[i] = 0;
}

void identity_of_options(const struct store_options *options, const uint8_t uuid[STORE_UUID_BYTES],
                         struct store_identity *out)
{
    *out = (struct store_identity){.node_id = options->node_id, .cluster_id = options->cluster_id};
    printable(options->cluster_name, out->cluster_id, out->cluster_name);
    printable(options->node_name, out->node_id, out->node_name);
    memcpy(out->uuid, uuid, STORE_UUID_BYTES);
    buffer_add_bytes(&out->founding, options->founding);
}

void identity_close(struct store_identity *id)
{
    buffer_close(&id->founding);
    buffer_close(&id->roster);
}

/* ---- the file ------------------------------------------------------------------------------- */

static void format_hex(struct bytes data, struct buffer *text)
{
    for (size_t i = 0; i < data.size; i++) {
        buffer_add_format(text, "%02x", data.data[i]);
    }
}

static void format(const struct store_identity *id, struct buffer *text)
{
    buffer_add_format(text, FIRST_LINE "%d\n", FORMAT_VERSION);
    buffer_add_format(text, "cluster %016" PRIx64 " \"%s\"\n", id->cluster_id, id->cluster_name);
    buffer_add_format(text, "node %016" PRIx64 " \"%s\"\n", id->node_id, id->node_name);
    buffer_add_format(text, "storage ");
    format_hex(bytes_of(id->uuid, sizeof id->uuid), text);
    buffer_add_format(text, "\nfounding ");
    format_hex(buffer_bytes(&id->founding), text);
    if (id->roster.size > 0) {
        buffer_add_format(text, "\nroster ");
        format_hex(buffer_bytes(&id->roster), text);
    }
    buffer_add_format(text, "\n");
}

/* Pairs of digits, up to the first character that is none. */
static size_t parse_hex(const char *text, uint8_t *out, size_t size_max)
{
    size_t size = 0;
    for (; size < size_max; size++) {
        int high = digit_value(text[2 * size]);
        int low = high < 0 ? -1 : digit_value(text[2 * size + 1]);
        if (low < 0) {
            break;
        }
        out[size] = (uint8_t)(high << 4 | low);
    }
    return size;
}

/* Leaves out empty if text does not contain the label. */
static void parse_hex_line(const char *text, const char *label, struct buffer *out)
{
    const char *line = strstr(text, label);
    if (line != NULL) {
        const char *digits = line + strlen(label);
        size_t size_max = strlen(digits) / 2;
        out->size = parse_hex(digits, buffer_reserve(out, size_max), size_max);
    }
}

/* Exactly what format() makes of it, or false. */
static bool parse(struct buffer *text, struct store_identity *id)
{
    int at = 0;
    unsigned version;
    const char *from = buffer_text(text);
    if (sscanf(from,
               FIRST_LINE "%u cluster %16" SCNx64 " \"%63[^\"\n]\" node %16" SCNx64
                          " \"%63[^\"\n]\" storage %n",
               &version, &id->cluster_id, id->cluster_name, &id->node_id, id->node_name,
               &at) != 5 ||
        at == 0 || parse_hex(from + at, id->uuid, sizeof id->uuid) != sizeof id->uuid) {
        return false;
    }
    parse_hex_line(from + at, "\nfounding ", &id->founding);
    parse_hex_line(from + at, "\nroster ", &id->roster);
    struct buffer again = {0};
    format(id, &again);
    bool same = bytes_equal(buffer_bytes(&again), buffer_bytes(text));
    buffer_close(&again);
    return same;
}

enum err identity_write(const struct fs_port *fs, const struct store_identity *id, struct why *why)
{
    struct buffer text = {0};
    format(id, &text);
    enum err err = small_file_replace(fs, "identity", &text, why);
    buffer_close(&text);
    return err;
}

enum err identity_read(const struct fs_port *fs, struct store_identity *out, struct why *why)
{
    const char *path = fs->v->path(fs->ctx);
    struct buffer text = {0};
    *out = (struct store_identity){0};
    enum err err = small_file_read(fs, "identity", &text, why);
    if (err == ERR_OK) {
        unsigned version;
        bool known = parse(&text, out);
        if (sscanf(buffer_text(&text), FIRST_LINE "%u", &version) == 1 &&
            version != FORMAT_VERSION) {
            err =
                err_why(why, ERR_VERSION,
                        "%s was written in format %u, this version of moonkeeper knows format %d: "
                        "start the version that wrote it",
                        path, version, FORMAT_VERSION);
        } else if (!known) {
            err = err_why(why, ERR_CORRUPT, "%s/identity cannot be understood: restore it", path);
        }
    }
    buffer_close(&text);
    return err;
}

enum err identity_check(const struct store_options *options, struct store_identity *out,
                        struct why *why)
{
    enum err err = identity_read(options->fs, out, why);
    if (err != ERR_OK) {
        return err;
    }
    const char *path = options->fs->v->path(options->fs->ctx);
    if (options->cluster_name != NULL && strcmp(out->cluster_name, options->cluster_name) != 0) {
        return err_why(why, ERR_WRONG_CLUSTER,
                       "%s belongs to cluster \"%s\", this node is configured for cluster \"%s\": "
                       "correct the cluster's name or the data directory in the configuration",
                       path, out->cluster_name, options->cluster_name);
    }
    if (options->node_name != NULL && strcmp(out->node_name, options->node_name) != 0) {
        return err_why(why, ERR_WRONG_NODE,
                       "%s belongs to node \"%s\", this is configured as node \"%s\": correct the "
                       "node's name or the data directory in the configuration",
                       path, out->node_name, options->node_name);
    }
    return ERR_OK;
}
