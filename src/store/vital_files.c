#include "store/vital_files.h"

#include <string.h>

#include "store/small_file.h"

enum { ORIGINAL, COPY, NAMES };

static const char *const names[VITAL_FILES][NAMES] = {
    [VITAL_IDENTITY] = {"identity", "identity.copy"},
    [VITAL_KEY] = {"key.pem", "key.pem.copy"},
};

const char *vital_file_name(enum vital_file file)
{
    return names[file][ORIGINAL];
}

/* Closes a buffer that may contain the private key. */
static void erase(struct buffer *text)
{
    if (text->size > 0) {
        explicit_bzero(text->data, text->size);
    }
    buffer_close(text);
}

enum err vital_file_read(const struct fs_port *fs, enum vital_file file, struct buffer *text,
                         struct errmsg *errmsg)
{
    struct errmsg cause = {""};
    enum err err = small_file_read(fs, names[file][ORIGINAL], text, &cause);
    if (err == ERR_NOT_FOUND || err == ERR_CORRUPT || err == ERR_IO) {
        erase(text);
        if (small_file_read(fs, names[file][COPY], text, NULL) == ERR_OK) {
            return ERR_OK;
        }
    }
    if (err == ERR_CORRUPT) {
        return err_format(errmsg, err,
                          "%s, and has no intact copy; restore the file, or move the directory "
                          "aside and run moonkeeper members replace on another member",
                          cause.text);
    }
    /* As in small_file_read(), a missing file sets no message. */
    return err == ERR_OK || err == ERR_NOT_FOUND ? err : err_format(errmsg, err, "%s", cause.text);
}

/* Writes a duplicate of content, because small_file_replace() appends to its argument. */
static enum err write_file(const struct fs_port *fs, const char *name, const struct buffer *content,
                           struct errmsg *errmsg)
{
    struct buffer text = {0};
    buffer_add_bytes(&text, buffer_bytes(content));
    enum err err = small_file_replace(fs, name, &text, errmsg);
    erase(&text);
    return err;
}

void vital_files_init(struct vital_files *v, const struct fs_port *fs)
{
    *v = (struct vital_files){0};
    for (enum vital_file file = 0; file < VITAL_FILES; file++) {
        struct buffer *text = &v->text[file], copy = {0};
        if (vital_file_read(fs, file, text, NULL) != ERR_OK) {
            erase(text);
        } else if (small_file_read(fs, names[file][COPY], &copy, NULL) != ERR_OK ||
                   !bytes_equal(buffer_bytes(&copy), buffer_bytes(text))) {
            /* An outdated copy has a valid checksum, so vital_files_check() would accept it. It is
             * removed first, in case the write fails. */
            fs->v->remove(fs->ctx, names[file][COPY]);
            (void)write_file(fs, names[file][COPY], text, NULL);
        }
        erase(&copy);
    }
}

void vital_files_close(struct vital_files *v)
{
    for (enum vital_file file = 0; file < VITAL_FILES; file++) {
        erase(&v->text[file]);
    }
}

static enum err check_file(const struct fs_port *fs, const char *name, struct errmsg *errmsg)
{
    struct buffer text = {0};
    enum err err = small_file_read(fs, name, &text, errmsg);
    erase(&text);
    return err == ERR_NOT_FOUND
               ? err_format(errmsg, ERR_CORRUPT, "%s/%s is missing", fs->v->path(fs->ctx), name)
               : err;
}

enum err vital_files_check(const struct vital_files *v, const struct fs_port *fs,
                           struct errmsg *errmsg)
{
    for (enum vital_file file = 0; file < VITAL_FILES; file++) {
        if (v->text[file].size == 0) {
            continue;
        }
        for (int i = 0; i < NAMES; i++) {
            enum err err = check_file(fs, names[file][i], errmsg);
            if (err != ERR_OK) {
                return err;
            }
        }
    }
    return ERR_OK;
}

enum err vital_files_repair(const struct vital_files *v, const struct fs_port *fs,
                            struct errmsg *errmsg)
{
    for (enum vital_file file = 0; file < VITAL_FILES; file++) {
        if (v->text[file].size == 0) {
            continue;
        }
        for (int i = 0; i < NAMES; i++) {
            if (check_file(fs, names[file][i], NULL) == ERR_OK) {
                continue;
            }
            enum err err = write_file(fs, names[file][i], &v->text[file], errmsg);
            if (err != ERR_OK) {
                return err;
            }
        }
    }
    return ERR_OK;
}
