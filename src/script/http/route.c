#include "script/http/route.h"

#include <string.h>

/* Paths reserved for built-in endpoints (daemon/http.c). */
static const char *const reserved_paths[] = {
    "/",        "/healthz", "/livez", "/readyz", "/leader", "/status",  "/follower",
    "/metrics", "/propose", "/kv",    "/lease",  "/query",  "/changes",
};
static const char *const reserved_prefixes[] = {"/kv/", "/lease/", "/dashboard/"};

/* Returns the segment that follows the slash at text. */
static struct bytes segment_at(const char *text)
{
    return bytes_of(text + 1, strcspn(text + 1, "/"));
}

static bool is_parameter(struct bytes segment)
{
    return segment.size > 0 && (segment.data[0] == ':' || segment.data[0] == '*');
}

static bool is_catch_all(struct bytes segment)
{
    return segment.size > 0 && segment.data[0] == '*';
}

/* Returns a parameter's segment without its leading ":" or "*". */
static struct bytes parameter_name(struct bytes segment)
{
    return bytes_of(segment.data + 1, segment.size - 1);
}

static bool is_word(struct bytes text)
{
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.data[i];
        if (c != '_' && (c < '0' || c > '9') && (c < 'a' || c > 'z') && (c < 'A' || c > 'Z')) {
            return false;
        }
    }
    return text.size > 0;
}

static bool is_reserved(const char *pattern)
{
    for (size_t i = 0; i < sizeof reserved_prefixes / sizeof reserved_prefixes[0]; i++) {
        if (strncmp(pattern, reserved_prefixes[i], strlen(reserved_prefixes[i])) == 0) {
            return true;
        }
    }
    for (size_t i = 0; i < sizeof reserved_paths / sizeof reserved_paths[0]; i++) {
        if (strcmp(pattern, reserved_paths[i]) == 0) {
            return true;
        }
    }
    return false;
}

enum err route_check(const char *pattern, struct errmsg *errmsg)
{
    if (pattern[0] != '/' || strlen(pattern) > ROUTE_BYTES_MAX) {
        return err_format(errmsg, ERR_INVALID,
                          "path must start with a slash and be at most %d bytes: \"%.100s\"",
                          ROUTE_BYTES_MAX, pattern);
    }
    uint32_t names = 0;
    for (const char *at = pattern; *at != 0;) {
        struct bytes segment = segment_at(at);
        at += 1 + segment.size;
        if (!is_parameter(segment)) {
            continue;
        }
        names++;
        if (!is_word(parameter_name(segment)) || names > ROUTE_NAMES_MAX) {
            return err_format(
                errmsg, ERR_INVALID,
                "%.100s: \":\" and \"*\" must be followed by a name (at most %d parameters)",
                pattern, ROUTE_NAMES_MAX);
        }
        if (is_catch_all(segment) && *at != 0) {
            return err_format(errmsg, ERR_INVALID, "%.100s: \"*%.*s\" must be the last segment",
                              pattern, (int)segment.size - 1, (const char *)segment.data + 1);
        }
    }
    if (is_reserved(pattern)) {
        return err_format(errmsg, ERR_EXISTS, "path %s is reserved by the node", pattern);
    }
    return ERR_OK;
}

static struct route_param make_param(struct bytes segment, struct bytes value)
{
    return (struct route_param){.name = parameter_name(segment), .value = value};
}

int route_match(const char *pattern, const char *path, struct route_param *parts)
{
    int count = 0;
    while (*pattern != 0 && *path == '/') {
        struct bytes wanted = segment_at(pattern), given = segment_at(path);
        if (is_catch_all(wanted)) {
            parts[count++] = make_param(wanted, bytes_of(path + 1, strlen(path + 1)));
            return count;
        }
        const bool matches = is_parameter(wanted) ? given.size > 0 : bytes_equal(wanted, given);
        if (!matches) {
            return -1;
        }
        if (is_parameter(wanted)) {
            parts[count++] = make_param(wanted, given);
        }
        pattern += 1 + wanted.size;
        path += 1 + given.size;
    }
    return *pattern == 0 && *path == 0 ? count : -1;
}

/* Returns a higher rank for a less specific segment. */
static int wildcard_rank(struct bytes segment)
{
    if (is_catch_all(segment)) {
        return 2;
    }
    return is_parameter(segment) ? 1 : 0;
}

int route_compare(const char *a, const char *b)
{
    while (*a != 0 && *b != 0) {
        struct bytes left = segment_at(a), right = segment_at(b);
        int difference = wildcard_rank(left) - wildcard_rank(right);
        if (difference == 0 && !is_parameter(left)) {
            difference = bytes_compare(left, right);
        }
        if (difference != 0) {
            return difference;
        }
        a += 1 + left.size;
        b += 1 + right.size;
    }
    /* If only one pattern has segments left, the shorter one comes first. */
    return (*a != 0) - (*b != 0);
}
