#include "base/user_text.h"

#include <ctype.h>

#include "base/json_text.h"
#include "base/match.h"

#define BYTE_ORDER_MARK "\xEF\xBB\xBF"

/* Characters that word processors, web pages and keyboard layouts put in place of ASCII. */
static const struct lookalike {
    uint32_t first, last;
    const char *name;
    bool is_quote;
} lookalikes[] = {
    {0x0000, 0x001f, "control character", false},
    {0x007f, 0x009f, "control character", false},
    {0x00a0, 0x00a0, "no-break space", false},
    {0x00ab, 0x00ab, "typographic quote", true},
    {0x00ad, 0x00ad, "soft hyphen", false},
    {0x00bb, 0x00bb, "typographic quote", true},
    {0x2000, 0x200a, "typographic space", false},
    {0x200b, 0x200b, "zero-width space", false},
    {0x200c, 0x200f, "invisible character", false},
    {0x2010, 0x2015, "typographic dash", false},
    {0x2018, 0x201f, "typographic quote", true},
    {0x2026, 0x2026, "ellipsis", false},
    {0x2028, 0x202e, "invisible character", false},
    {0x202f, 0x202f, "narrow no-break space", false},
    {0x2060, 0x206f, "invisible character", false},
    {0x2212, 0x2212, "typographic minus sign", false},
    {0x3000, 0x3000, "ideographic space", false},
    {0xfeff, 0xfeff, "byte order mark", false},
};

static struct bytes skip(struct bytes text, size_t size)
{
    return bytes_of(text.data + size, text.size - size);
}

struct bytes user_text_skip_mark(struct bytes text)
{
    while (starts_with(text, BYTE_ORDER_MARK)) {
        text = skip(text, strlen(BYTE_ORDER_MARK));
    }
    return text;
}

struct bytes user_text_trim(struct bytes text)
{
    text = user_text_skip_mark(text);
    while (text.size > 0 && isspace(text.data[0])) {
        text = skip(text, 1);
    }
    while (text.size > 0 && isspace(text.data[text.size - 1])) {
        text.size--;
    }
    return text;
}

/* Without a mark, UTF-16 shows in the zero byte that accompanies each ASCII character. */
static bool is_utf16(struct bytes text)
{
    if (starts_with(text, "\xFF\xFE") || starts_with(text, "\xFE\xFF")) {
        return true;
    }
    return text.size >= 4 &&
           ((text.data[0] == 0 && text.data[2] == 0) || (text.data[1] == 0 && text.data[3] == 0));
}

/* Returns the code point of a valid UTF-8 sequence (RFC 3629 §3). */
static uint32_t decode(const uint8_t *sequence, size_t size)
{
    uint32_t code = size == 1 ? sequence[0] : sequence[0] & (0x7fu >> size);
    for (size_t i = 1; i < size; i++) {
        code = code << 6 | (sequence[i] & 0x3fu);
    }
    return code;
}

static const struct lookalike *find_lookalike(uint32_t code)
{
    for (size_t i = 0; i < sizeof lookalikes / sizeof lookalikes[0]; i++) {
        if (code >= lookalikes[i].first && code <= lookalikes[i].last) {
            return &lookalikes[i];
        }
    }
    return nullptr;
}

/* Describes the first character of the text, unless it is printable ASCII or white space. */
static bool explain_character(struct bytes text, struct errmsg *out)
{
    if (text.data[0] < 0x80 && (isprint(text.data[0]) || isspace(text.data[0]))) {
        return false;
    }
    const size_t size = text_utf8_sequence_size(text);
    if (size == 0) {
        err_format(out, ERR_INVALID, "the text must be UTF-8, but has the byte 0x%02X", *text.data);
        return true;
    }
    const uint32_t code = decode(text.data, size);
    const struct lookalike *known = find_lookalike(code);
    err_format(out, ERR_INVALID, "found U+%04X (%s)", code,
               known != nullptr ? known->name : "not an ASCII character");
    return true;
}

bool user_text_explain(struct bytes text, size_t offset, struct errmsg *out)
{
    if (is_utf16(text)) {
        err_format(out, ERR_INVALID, "the file must be UTF-8, not UTF-16");
        return true;
    }
    size_t at = offset < text.size ? offset : text.size;
    while (at > 0 && text.data[at - 1] != '\n') {
        at--;
    }
    /* A typographic quote does not end a string, so the parser stops only later in the line. */
    uint32_t quote = 0;
    while (at < text.size && text.data[at] != '\n') {
        if (at == offset && explain_character(skip(text, at), out)) {
            return true;
        }
        const size_t size = text_utf8_sequence_size(skip(text, at));
        if (size > 1 && quote == 0) {
            const uint32_t code = decode(text.data + at, size);
            const struct lookalike *known = find_lookalike(code);
            quote = known != nullptr && known->is_quote ? code : 0;
        }
        at += size > 0 ? size : 1;
    }
    if (quote != 0) {
        err_format(out, ERR_INVALID, "the line contains U+%04X (typographic quote)", quote);
    }
    return quote != 0;
}
