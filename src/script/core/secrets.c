#include "script/core/secrets.h"

#include <ctype.h>
#include <stdlib.h>

#include "base/alloc.h"
#include "base/match.h"
#include "base/min.h"

#define CUT_MARK "..."

/* A shorter text also occurs by chance, so it is not recognized as a part of a secret. */
enum { PART_BYTES_MIN = 6 };
/* If a secret is longer, both sides of a cut are recognized as its parts. */
enum { INCOMPLETE_BYTES_MAX = 4096 };

struct secret {
    struct secret *next;              /* in the list of all secrets */
    struct secret *next_with_initial; /* in its list of by_initial */
    struct slice value;
    char *label;
};

struct secrets {
    struct secret *first;
    struct secret *by_initial[UINT8_MAX + 1]; /* indexed by the first byte, in lower case */
};

/* ---- the set --------------------------------------------------------------------------------- */

/* Adds a value that is not empty, unless it is present. A label other than NULL replaces the old
 * one. */
static void add_entry(struct secrets **set, struct bytes value, const char *label)
{
    if (*set == NULL) {
        *set = NEW(struct secrets);
    }
    struct secret **link = &(*set)->by_initial[tolower(value.data[0])];
    while (*link != NULL && !bytes_equal(slice_bytes((*link)->value), value)) {
        link = &(*link)->next_with_initial;
    }
    if (*link == NULL) {
        *link = NEW(struct secret);
        **link = (struct secret){
            .next = (*set)->first, .value = slice_copy(value), .label = alloc_string("secret")};
        (*set)->first = *link;
    }
    if (label != NULL) {
        free((*link)->label);
        (*link)->label = alloc_string(label);
    }
}

static struct bytes skip(struct bytes text, size_t size_bytes)
{
    return bytes_of(text.data + size_bytes, text.size - size_bytes);
}

static struct bytes trim(struct bytes text)
{
    while (text.size > 0 && isspace(text.data[0])) {
        text = skip(text, 1);
    }
    while (text.size > 0 && isspace(text.data[text.size - 1])) {
        text.size--;
    }
    return text;
}

void secrets_add(struct secrets **set, struct bytes value, const char *label)
{
    value = trim(value);
    if (value.size > 0) {
        add_entry(set, value, label);
    }
    /* Output is often logged line by line, so each line is also a secret. */
    while (value.size > 0) {
        const uint8_t *newline = memchr(value.data, '\n', value.size);
        const size_t size = newline != NULL ? (size_t)(newline - value.data) + 1 : value.size;
        const struct bytes line = trim(bytes_of(value.data, size));
        if (line.size >= PART_BYTES_MIN) {
            add_entry(set, line, label);
        }
        value = skip(value, size);
    }
}

void secrets_add_all(struct secrets **set, const struct secrets *from)
{
    for (const struct secret *s = from != NULL ? from->first : NULL; s != NULL; s = s->next) {
        add_entry(set, slice_bytes(s->value), s->label);
    }
}

void secrets_free(struct secrets *set)
{
    while (set != NULL && set->first != NULL) {
        struct secret *s = set->first;
        set->first = s->next;
        slice_close(&s->value);
        free(s->label);
        free(s);
    }
    free(set);
}

/* ---- matching -------------------------------------------------------------------------------- */

struct escape {
    uint8_t byte;
    size_t size_bytes; /* 0 if there is no escape sequence */
};

/* Decodes the escape sequence at the start of a text. */
static struct escape read_escape(struct bytes text)
{
    static const char *const hex_prefixes[] = {"%", "\\x", "\\u00"};
    static const struct {
        const char *text;
        uint8_t byte;
    } fixed[] = {{"\\n", '\n'}, {"\\r", '\r'}, {"\\t", '\t'}, {"''", '\''}, {"'\\''", '\''}};
    if (text.size < 2 || !ispunct(text.data[0])) {
        return (struct escape){0};
    }
    for (size_t i = 0; i < sizeof hex_prefixes / sizeof *hex_prefixes; i++) {
        const size_t at = strlen(hex_prefixes[i]);
        if (starts_with(text, hex_prefixes[i]) && at + 2 <= text.size && isxdigit(text.data[at]) &&
            isxdigit(text.data[at + 1])) {
            const char digits[] = {(char)text.data[at], (char)text.data[at + 1], 0};
            return (struct escape){(uint8_t)strtoul(digits, NULL, 16), at + 2};
        }
    }
    for (size_t i = 0; i < sizeof fixed / sizeof *fixed; i++) {
        if (starts_with(text, fixed[i].text)) {
            return (struct escape){fixed[i].byte, strlen(fixed[i].text)};
        }
    }
    return text.data[0] == '\\' ? (struct escape){text.data[1], 2} : (struct escape){0};
}

/* Returns how many bytes at the start of the text match the value, or 0 if they do not. The match
 * ignores case, and may end early at a cut. If is_escaped is set, escape sequences are decoded. */
static size_t measure_form(struct bytes text, struct bytes value, bool is_escaped)
{
    size_t at = 0;
    for (size_t i = 0; i < value.size; i++) {
        const struct bytes rest = skip(text, at);
        const struct escape escape = is_escaped ? read_escape(rest) : (struct escape){0};
        /* A mark that the value itself has at this position is not a cut. */
        const bool is_cut = rest.size == 0 ||
                            (starts_with(rest, CUT_MARK) && !starts_with(skip(value, i), CUT_MARK));
        if (is_cut && i >= PART_BYTES_MIN) {
            break;
        } else if (escape.size_bytes > 0 && escape.byte == value.data[i]) {
            at += escape.size_bytes;
        } else if (rest.size > 0 && tolower(rest.data[0]) == tolower(value.data[i])) {
            at++;
        } else {
            return 0;
        }
    }
    return at;
}

/* Like measure_form(), for either form. The literal form is tried separately, because a value can
 * contain what looks like an escape. */
static size_t measure(struct bytes text, struct bytes value)
{
    const size_t size = measure_form(text, value, false);
    return size > 0 ? size : measure_form(text, value, true);
}

/* Like measure(), for a value whose start has been cut off. Tries each position in the value at
 * which the first PART_BYTES_MIN bytes of the text occur. */
static size_t measure_remainder(struct bytes text, struct bytes value)
{
    if (text.size < PART_BYTES_MIN) {
        return 0;
    }
    const uint8_t *start;
    while ((start = memmem(value.data, value.size, text.data, PART_BYTES_MIN)) != NULL) {
        value = skip(value, (size_t)(start - value.data));
        const size_t size = measure(text, value);
        if (size > 0) {
            return size;
        }
        value = skip(value, 1);
    }
    return 0;
}

/* Returns true if the offset is the start of the text or directly follows CUT_MARK. A run of
 * periods, as in a progress bar, counts only at its end, because each cut costs a search of all
 * values. */
static bool follows_cut(struct bytes text, size_t offset)
{
    const size_t mark = strlen(CUT_MARK);
    return offset == 0 || (offset >= mark && text.data[offset] != '.' &&
                           starts_with(skip(text, offset - mark), CUT_MARK));
}

/* Tries each secret in a list of by_initial at the offset, and updates *best if one is longer. */
static void match_initial(const struct secret *first, struct bytes text, size_t offset,
                          struct secret_match *best)
{
    for (const struct secret *s = first; s != NULL; s = s->next_with_initial) {
        const size_t size = measure(skip(text, offset), slice_bytes(s->value));
        const bool is_word = (offset == 0 || !isalnum(text.data[offset - 1])) &&
                             (offset + size == text.size || !isalnum(text.data[offset + size]));
        if (!is_word && s->value.size < PART_BYTES_MIN) {
            continue;
        }
        best->has_whole |= size >= min_u64(s->value.size, INCOMPLETE_BYTES_MAX);
        if (size > best->size_bytes) {
            best->size_bytes = size;
            best->label = s->label;
        }
    }
}

struct secret_match secrets_match(const struct secrets *set, struct bytes text, size_t offset)
{
    struct secret_match best = {0};
    if (set == NULL) {
        return best;
    }
    match_initial(set->by_initial[tolower(text.data[offset])], text, offset, &best);
    /* The first byte of a secret may itself be escaped. */
    const struct escape escape = read_escape(skip(text, offset));
    if (escape.size_bytes > 0) {
        match_initial(set->by_initial[tolower(escape.byte)], text, offset, &best);
    }
    if (follows_cut(text, offset)) {
        for (const struct secret *s = set->first; s != NULL; s = s->next) {
            const size_t size = measure_remainder(skip(text, offset), slice_bytes(s->value));
            if (size > best.size_bytes) {
                best.size_bytes = size;
                best.label = s->label;
            }
        }
    }
    return best;
}

bool secrets_occur_in(const struct secrets *set, struct bytes text)
{
    for (size_t at = 0; at < text.size; at++) {
        if (secrets_match(set, text, at).has_whole) {
            return true;
        }
    }
    return false;
}

/* ---- masking --------------------------------------------------------------------------------- */

void secrets_mask(const struct secrets *set, struct bytes text, struct buffer *out)
{
    for (size_t at = 0; at < text.size;) {
        const struct secret_match match = secrets_match(set, text, at);
        if (match.size_bytes > 0) {
            buffer_add_format(out, "<%s>", match.label);
            at += match.size_bytes;
        } else {
            buffer_add_u8(out, text.data[at++]);
        }
    }
}

size_t secrets_measure_complete(const struct secrets *set, struct bytes text)
{
    if (set == NULL) {
        return text.size;
    }
    const size_t limit = text.size - min_u64(text.size, INCOMPLETE_BYTES_MAX);
    /* Each line of a secret is also a secret. A progress bar ends its lines with a carriage return. */
    for (size_t end = text.size; end > limit; end--) {
        if (text.data[end - 1] == '\n' || text.data[end - 1] == '\r') {
            return end;
        }
    }
    size_t at = 0;
    while (at < limit) {
        at += max_u64(secrets_match(set, text, at).size_bytes, 1);
    }
    return at;
}

void secrets_append_line(struct bytes text, const struct secrets *secrets, char *out,
                         size_t capacity)
{
    static const char mask[] = "<secret>", ellipsis[] = "...";
    size_t size = strlen(out), at = 0;
    while (at < text.size) {
        size_t secret_bytes = secrets_match(secrets, text, at).size_bytes;
        if (size + (secret_bytes > 0 ? strlen(mask) : 1) >= capacity) {
            /* The line is full. The ellipsis replaces its end, without splitting a character. */
            size -= strlen(ellipsis);
            while (size > 0 && (out[size] & 0xc0) == 0x80) { /* UTF-8 continuation byte */
                size--;
            }
            memcpy(out + size, ellipsis, sizeof ellipsis);
            return;
        }
        if (secret_bytes > 0) {
            memcpy(out + size, mask, sizeof mask);
            size += strlen(mask);
            at += secret_bytes;
        } else {
            uint8_t byte = text.data[at++];
            out[size++] = (char)(byte < ' ' || byte == 0x7f ? ' ' : byte);
        }
    }
    out[size] = 0;
}
