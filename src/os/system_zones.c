#include "os/system_zones.h"

#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/bytes.h"
#include "calendar/zone_rule.h"

#define ZONES_DIRECTORY "/usr/share/zoneinfo"
#define LOCAL_FILE      "/etc/localtime"

enum { NAME_MAX_BYTES = 128, PATH_MAX_BYTES = 1024 };

/* Accepts names such as "America/Argentina/Buenos_Aires" and rejects path traversal. */
static bool is_zone_name(const char *name)
{
    if (strlen(name) > NAME_MAX_BYTES || !isalpha((unsigned char)name[0])) {
        return false;
    }
    for (const char *c = name; *c != 0; c++) {
        bool is_name_character = isalnum((unsigned char)*c) || strchr("_+-", *c) != NULL;
        bool is_single_slash = *c == '/' && c[-1] != '/'; /* The first character is a letter. */
        if (!is_name_character && !is_single_slash) {
            return false;
        }
    }
    return true;
}

static const char *zones_directory(void)
{
    const char *directory = getenv("TZDIR");
    return directory != NULL ? directory : ZONES_DIRECTORY;
}

/* Reads the whole file into out. Errors: TOO_LARGE, IO. */
static enum err read_all(int fd, void *out, size_t capacity, size_t *size)
{
    uint8_t beyond; /* When out is full, one more read shows whether the file continues. */
    for (*size = 0;;) {
        size_t space = capacity - *size;
        ssize_t got = read(fd, space > 0 ? (uint8_t *)out + *size : &beyond, space > 0 ? space : 1);
        if (got < 0 && errno == EINTR) {
            continue;
        }
        if (got <= 0) {
            return got == 0 ? ERR_OK : ERR_IO;
        }
        if (space == 0) {
            return ERR_TOO_LARGE;
        }
        *size += (size_t)got;
    }
}

/* Builds a TZif file that contains only a rule, such as "CET-1CEST,M3.5.0,M10.5.0/3". */
static enum err write_rule(const char *rule, void *out, size_t capacity, size_t *size)
{
    /* Minimal data block (RFC 8536): a header of 44 bytes, one time type of 6 bytes and one name
     * byte. The header ends with the numbers of types and name bytes, as 32-bit big-endian integers.
     * A version 2 file has two blocks, followed by the rule. */
    static const char block[51] = {'T', 'Z', 'i', 'f', '2', [39] = 1, [43] = 1};
    struct buffer file = {0};
    buffer_add(&file, block, sizeof block);
    buffer_add(&file, block, sizeof block);
    buffer_add_format(&file, "\n%s\n", rule);
    enum err e = file.size <= capacity ? ERR_OK : ERR_TOO_LARGE;
    if (e == ERR_OK) {
        memcpy(out, file.data, file.size);
        *size = file.size;
    }
    buffer_close(&file);
    return e;
}

static bool is_rule(const char *text)
{
    struct zone_rule rule;
    return zone_rule_parse(bytes_of_string(text), &rule);
}

/* Returns true if the file can be read and is in the TZif format. */
static bool read_tzif(const char *path, void *out, size_t capacity, size_t *size)
{
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return false;
    }
    enum err e = read_all(fd, out, capacity, size);
    close(fd);
    return e == ERR_OK && *size >= 4 && memcmp(out, "TZif", 4) == 0;
}

/* Loads the local zone as libc does: from TZ (a file or rule), or from /etc/localtime if TZ is
 * unset. Falls back to UTC. Errors: TOO_LARGE, IO. */
static enum err read_local(void *out, size_t capacity, size_t *size)
{
    char path[PATH_MAX_BYTES] = LOCAL_FILE, with_dst[PATH_MAX_BYTES];
    const char *tz = getenv("TZ");
    if (tz != NULL && *tz == ':') {
        tz++;
    }
    if (tz != NULL && *tz != '/') {
        /* An invalid name yields the directory itself, which cannot be read as a file. */
        snprintf(path, sizeof path, "%s/%s", zones_directory(), is_zone_name(tz) ? tz : "");
    } else if (tz != NULL) {
        snprintf(path, sizeof path, "%s", tz);
    }
    if (read_tzif(path, out, capacity, size)) {
        return ERR_OK;
    }
    if (tz != NULL && is_rule(tz)) {
        return write_rule(tz, out, capacity, size);
    }
    /* A rule without dates, such as "EST5EDT", uses the US DST dates. */
    snprintf(with_dst, sizeof with_dst, "%.200s,M3.2.0,M11.1.0", tz != NULL ? tz : "");
    return write_rule(is_rule(with_dst) ? with_dst : "UTC0", out, capacity, size);
}

static enum err read_zone(void *ctx, const char *name, void *out, size_t capacity, size_t *size,
                          struct errmsg *errmsg)
{
    (void)ctx;
    char path[PATH_MAX_BYTES];
    if (strcmp(name, "local") == 0) {
        return read_local(out, capacity, size);
    }
    if (!is_zone_name(name)) {
        return err_format(
            errmsg, ERR_INVALID,
            "invalid time zone name '%s'; expected a name such as Europe/Berlin or UTC", name);
    }
    snprintf(path, sizeof path, "%s/%s", zones_directory(), name);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) {
        return err_format(
            errmsg, errno == ENOENT ? ERR_NOT_FOUND : ERR_IO,
            "time zone '%s': cannot open %s: %s (use a tz database name such as Europe/Berlin, and "
            "install tzdata, or tzdata-legacy for names such as EST5EDT)",
            name, path, strerror(errno));
    }
    enum err e = read_all(fd, out, capacity, size);
    close(fd);
    return e == ERR_OK ? ERR_OK
                       : err_format(errmsg, e, "time zone '%s': cannot read %s: %s", name, path,
                                    err_message(e));
}

const struct zones_port *system_zones(void)
{
    static const struct zones_port port = {.read = read_zone};
    return &port;
}
