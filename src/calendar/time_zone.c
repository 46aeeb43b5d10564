#include "calendar/time_zone.h"

#include <string.h>

enum {
    HEADER_BYTES = 44,
    VERSION_OFFSET = 4, /* in a header */
    COUNTS_OFFSET = 20,
    TYPE_BYTES = 6,
    TYPES_MAX = 256,
    /* Covers the offset range recommended by RFC 8536. */
    OFFSET_MAX_S = 26 * 3600,
};

/* The six counts in a header (RFC 8536, §3.1), in file order. */
struct counts {
    uint32_t ut_marks, standard_marks, leaps, changes, types, name_bytes;
};

/* A TZif data block (RFC 8536, §3.2). It consists of these arrays, of which only the first three
 * are read:
 *
 *   changes         transition times, of time_bytes each
 *   changes         type indexes, of one byte each
 *   types           time types, of TYPE_BYTES each, which begin with the UTC offset
 *   name_bytes      bytes of abbreviations
 *   leaps           leap second records, of time_bytes + 4 each
 *   standard_marks  bytes
 *   ut_marks        bytes */
struct block {
    const uint8_t *data;
    struct counts counts;
    size_t time_bytes;
    size_t size;
};

static uint32_t read_u32(const uint8_t *at)
{
    return (uint32_t)at[0] << 24 | (uint32_t)at[1] << 16 | (uint32_t)at[2] << 8 | at[3];
}

static int64_t read_time(const uint8_t *at, size_t time_bytes)
{
    if (time_bytes == 4) {
        return (int32_t)read_u32(at);
    }
    return (int64_t)((uint64_t)read_u32(at) << 32 | read_u32(at + 4));
}

/* Locates the block whose header is at offset. Returns false if it is invalid or truncated. */
static bool find_block(struct bytes file, size_t offset, size_t time_bytes, struct block *out)
{
    if (offset > file.size || file.size - offset < HEADER_BYTES ||
        memcmp(file.data + offset, "TZif", 4) != 0) {
        return false;
    }
    const uint8_t *at = file.data + offset + COUNTS_OFFSET;
    struct counts *c = &out->counts;
    uint32_t *const fields[] = {&c->ut_marks, &c->standard_marks, &c->leaps,
                                &c->changes,  &c->types,          &c->name_bytes};
    for (size_t i = 0; i < sizeof fields / sizeof fields[0]; i++) {
        *fields[i] = read_u32(at + 4 * i);
        if (*fields[i] > file.size) { /* This also prevents overflow below. */
            return false;
        }
    }
    out->data = file.data + offset + HEADER_BYTES;
    out->time_bytes = time_bytes;
    out->size = (size_t)c->changes * (time_bytes + 1) + (size_t)c->types * TYPE_BYTES +
                c->name_bytes + (size_t)c->leaps * (time_bytes + 4) + c->standard_marks +
                c->ut_marks;
    return out->size <= file.size - offset - HEADER_BYTES;
}

/* Locates the newest data block and the footer rule. Every file starts with a block of 32-bit
 * times. From version 2 on, a block of 64-bit times follows, and then the rule between two
 * newlines. */
static bool find_data(struct bytes file, struct block *out, struct bytes *rule)
{
    *rule = (struct bytes){0};
    if (!find_block(file, 0, 4, out)) {
        return false;
    }
    if (file.data[VERSION_OFFSET] == 0) { /* version 1 */
        return true;
    }
    if (!find_block(file, HEADER_BYTES + out->size, 8, out)) {
        return false;
    }
    const uint8_t *at = out->data + out->size, *end = file.data + file.size;
    if (at == end || *at != '\n') {
        return false;
    }
    const uint8_t *newline = memchr(at + 1, '\n', (size_t)(end - at - 1));
    if (newline == NULL) {
        return false;
    }
    *rule = bytes_of(at + 1, (size_t)(newline - at - 1));
    return true;
}

static size_t size_for(uint32_t changes)
{
    return sizeof(struct time_zone) + (size_t)changes * sizeof(struct time_zone_transition);
}

size_t time_zone_size(struct bytes file)
{
    struct block block;
    struct bytes rule;
    return size_for(find_data(file, &block, &rule) ? block.counts.changes : 0);
}

/* Reads a time type's UTC offset. Returns false if it is out of range. */
static bool read_type(const struct block *b, uint32_t type, int32_t *out)
{
    const uint8_t *types = b->data + (size_t)b->counts.changes * (b->time_bytes + 1);
    if (type >= b->counts.types) {
        return false;
    }
    *out = (int32_t)read_u32(types + (size_t)type * TYPE_BYTES);
    return *out >= -OFFSET_MAX_S && *out <= OFFSET_MAX_S;
}

/* The year 36812. The arithmetic of a rule would overflow after a transition near INT64_MAX. */
static constexpr int64_t TRANSITION_MAX_S = INT64_C(1) << 40;

static bool read_transitions(const struct block *b, struct time_zone *out)
{
    const uint8_t *type_indexes = b->data + (size_t)b->counts.changes * b->time_bytes;
    /* Type 0 applies before the first transition. */
    if (b->counts.types > TYPES_MAX || !read_type(b, 0, &out->first_offset_s)) {
        return false;
    }
    for (uint32_t i = 0; i < b->counts.changes; i++) {
        struct time_zone_transition *change = &out->transitions[i];
        change->at_s = read_time(b->data + i * b->time_bytes, b->time_bytes);
        const bool is_ascending = i == 0 || change->at_s > out->transitions[i - 1].at_s;
        if (!is_ascending || change->at_s > TRANSITION_MAX_S ||
            !read_type(b, type_indexes[i], &change->offset_s)) {
            return false;
        }
    }
    out->transitions_count = b->counts.changes;
    return true;
}

void time_zone_utc(struct time_zone *out)
{
    *out = (struct time_zone){0};
}

enum err time_zone_read(const char *name, struct bytes file, struct time_zone *out,
                        struct errmsg *errmsg)
{
    struct block block;
    struct bytes rule;
    time_zone_utc(out);
    if (!find_data(file, &block, &rule)) {
        return err_format(errmsg, ERR_INVALID, "time zone %s: invalid or truncated TZif file",
                          name);
    }
    if (block.counts.leaps > 0) {
        return err_format(errmsg, ERR_INVALID,
                          "time zone %s counts leap seconds, which is not supported; use the same "
                          "name without \"right/\"",
                          name);
    }
    out->has_rule = rule.size > 0;
    if (!read_transitions(&block, out) || (out->has_rule && !zone_rule_parse(rule, &out->rule))) {
        return err_format(errmsg, ERR_INVALID, "time zone %s: corrupt TZif file", name);
    }
    return ERR_OK;
}

/* Returns the number of transitions at or before at_s. */
static uint32_t count_passed(const struct time_zone *zone, int64_t at_s)
{
    uint32_t low = 0, high = zone->transitions_count;
    while (low < high) {
        uint32_t middle = low + (high - low) / 2;
        if (zone->transitions[middle].at_s <= at_s) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low;
}

struct time_zone_span time_zone_span(const struct time_zone *zone, int64_t at_s)
{
    const uint32_t passed = count_passed(zone, at_s);
    const int64_t from_s = passed > 0 ? zone->transitions[passed - 1].at_s : INT64_MIN;
    if (passed == zone->transitions_count && zone->has_rule) {
        struct time_zone_span span = zone_rule_span(&zone->rule, at_s);
        span.from_s = span.from_s > from_s ? span.from_s : from_s;
        return span;
    }
    return (struct time_zone_span){
        .from_s = from_s,
        .to_s = passed < zone->transitions_count ? zone->transitions[passed].at_s : INT64_MAX,
        .offset_s = passed > 0 ? zone->transitions[passed - 1].offset_s : zone->first_offset_s,
    };
}
