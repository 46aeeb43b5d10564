#include "store/identity.h"

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "store/small_file.h"
#include "store/vital_files.h"

#define FIRST_LINE "moonkeeper data directory, format "

enum { FORMAT_VERSION = 3 };

void uuid_format(const uint8_t uuid[STORE_UUID_BYTES], char out[UUID_TEXT_BYTES])
{
    for (size_t i = 0; i < STORE_UUID_BYTES; i++) {
        snprintf(out + 2 * i, 3, "%02x", uuid[i]);
    }
}

/* Returns the value of a lowercase hex digit, or -1. */
static int digit_value(char c)
{
    if (c >= '0' && c <= '9') {
        return c - '0';
    }
    return c >= 'a' && c <= 'f' ? c - 'a' + 10 : -1;
}

/* Makes a name safe for quoting. Uses the ID if the name is empty. */
static void sanitize_name(const char *name, uint64_t id, char out[STORE_NAME_BYTES])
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

void identity_from_options(const struct store_options *options,
                           const uint8_t uuid[STORE_UUID_BYTES], struct store_identity *out)
{
    *out = (struct store_identity){.node_id = options->node_id, .cluster_id = options->cluster_id};
    sanitize_name(options->cluster_name, out->cluster_id, out->cluster_name);
    sanitize_name(options->node_name, out->node_id, out->node_name);
    memcpy(out->uuid, uuid, STORE_UUID_BYTES);
    buffer_add_bytes(&out->bootstrap, options->bootstrap);
}

void identity_close(struct store_identity *id)
{
    buffer_close(&id->bootstrap);
    buffer_close(&id->roster);
}

/* ---- the file ------------------------------------------------------------------------------- */

static void format_hex(struct bytes data, struct buffer *text)
{
    for (size_t i = 0; i < data.size; i++) {
        buffer_add_format(text, "%02x", data.data[i]);
    }
}

static void format_identity(const struct store_identity *id, struct buffer *text)
{
    buffer_add_format(text, FIRST_LINE "%d\n", FORMAT_VERSION);
    buffer_add_format(text, "cluster %016" PRIx64 " \"%s\"\n", id->cluster_id, id->cluster_name);
    buffer_add_format(text, "node %016" PRIx64 " \"%s\"\n", id->node_id, id->node_name);
    buffer_add_format(text, "storage ");
    format_hex(bytes_of(id->uuid, sizeof id->uuid), text);
    buffer_add_format(text, "\nfounding ");
    format_hex(buffer_bytes(&id->bootstrap), text);
    if (id->roster.size > 0) {
        buffer_add_format(text, "\nroster ");
        format_hex(buffer_bytes(&id->roster), text);
    }
    buffer_add_format(text, "\n");
}

/* Decodes hex pairs up to the first non-hex character. Returns the number of bytes. */
static size_t parse_hex(const char *text, uint8_t *out, size_t size_max)
{
    size_t size = 0;
    for (; size < size_max; size++) {
        int high = digit_value(text[2 * size]);
        /* If the first character is the terminator, the second must not be read. */
        int low = high < 0 ? -1 : digit_value(text[2 * size + 1]);
        if (low < 0) {
            break;
        }
        out[size] = (uint8_t)(high << 4 | low);
    }
    return size;
}

/* If text does not contain the label, `out` is left empty. */
static void parse_hex_line(const char *text, const char *label, struct buffer *out)
{
    const char *line = strstr(text, label);
    if (line != NULL) {
        const char *digits = line + strlen(label);
        size_t size_max = strlen(digits) / 2;
        out->size = parse_hex(digits, buffer_reserve(out, size_max), size_max);
    }
}

/* Parses the file. Returns false unless it is in canonical form. The parsing itself is lenient, so
 * the result is formatted again and compared with the text. */
static bool parse_identity(struct buffer *text, struct store_identity *id)
{
    _Static_assert(STORE_NAME_BYTES == 64, "the format below limits names to 63 bytes");
    int at = 0; /* Offset of the UUID. It stays 0 unless all text before the UUID matches. */
    unsigned version;
    const char *from = buffer_text(text);
    const int converted =
        sscanf(from,
               FIRST_LINE "%u cluster %16" SCNx64 " \"%63[^\"\n]\" node %16" SCNx64
                          " \"%63[^\"\n]\" storage %n",
               &version, &id->cluster_id, id->cluster_name, &id->node_id, id->node_name, &at);
    if (converted != 5 || at == 0 ||
        parse_hex(from + at, id->uuid, sizeof id->uuid) != sizeof id->uuid) {
        return false;
    }
    parse_hex_line(from + at, "\nfounding ", &id->bootstrap);
    parse_hex_line(from + at, "\nroster ", &id->roster);
    struct buffer canonical = {0};
    format_identity(id, &canonical);
    bool same = bytes_equal(buffer_bytes(&canonical), buffer_bytes(text));
    buffer_close(&canonical);
    return same;
}

enum err identity_write(const struct fs_port *fs, const struct store_identity *id,
                        struct errmsg *errmsg)
{
    struct buffer text = {0};
    format_identity(id, &text);
    enum err err = small_file_replace(fs, vital_file_name(VITAL_IDENTITY), &text, errmsg);
    buffer_close(&text);
    return err;
}

enum err identity_read(const struct fs_port *fs, struct store_identity *out, struct errmsg *errmsg)
{
    const char *path = fs->v->path(fs->ctx);
    struct buffer text = {0};
    *out = (struct store_identity){0};
    enum err err = vital_file_read(fs, VITAL_IDENTITY, &text, errmsg);
    if (err == ERR_OK) {
        unsigned version;
        bool is_valid = parse_identity(&text, out);
        /* A file in another format is never valid, but must not be reported as corrupt. */
        if (sscanf(buffer_text(&text), FIRST_LINE "%u", &version) == 1 &&
            version != FORMAT_VERSION) {
            err = err_format(errmsg, ERR_VERSION,
                             "%s uses format %u, but this version of moonkeeper supports format "
                             "%d; use the version that wrote it",
                             path, version, FORMAT_VERSION);
        } else if (!is_valid) {
            err = err_format(errmsg, ERR_CORRUPT,
                             "cannot parse %s/identity; restore it from a copy", path);
        }
    }
    buffer_close(&text);
    return err;
}

/* Returns true for a directory whose join has not completed. The cluster assigns the names, so such
 * a directory has the placeholders from sanitize_name(). */
static bool is_unnamed(const struct store_identity *id)
{
    char cluster[STORE_NAME_BYTES], node[STORE_NAME_BYTES];
    sanitize_name(NULL, id->cluster_id, cluster);
    sanitize_name(NULL, id->node_id, node);
    return id->cluster_id == 0 && strcmp(id->cluster_name, cluster) == 0 &&
           strcmp(id->node_name, node) == 0;
}

enum err identity_check(const struct store_options *options, struct store_identity *out,
                        struct errmsg *errmsg)
{
    enum err err = identity_read(options->fs, out, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (is_unnamed(out)) {
        sanitize_name(options->cluster_name, out->cluster_id, out->cluster_name);
        sanitize_name(options->node_name, out->node_id, out->node_name);
    }
    const char *path = options->fs->v->path(options->fs->ctx);
    if (options->cluster_name != NULL && strcmp(out->cluster_name, options->cluster_name) != 0) {
        return err_format(errmsg, ERR_WRONG_CLUSTER,
                          "%s belongs to cluster \"%s\", but this node is configured for cluster "
                          "\"%s\"; correct the cluster name or data directory",
                          path, out->cluster_name, options->cluster_name);
    }
    if (options->node_name != NULL && strcmp(out->node_name, options->node_name) != 0) {
        return err_format(errmsg, ERR_WRONG_NODE,
                          "%s belongs to node \"%s\", but this node is configured as \"%s\"; "
                          "correct the node name or data directory",
                          path, out->node_name, options->node_name);
    }
    return ERR_OK;
}
