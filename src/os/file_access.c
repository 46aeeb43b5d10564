#include "os/file_access.h"

#include <endian.h>
#include <errno.h>
#include <linux/limits.h>
#include <linux/posix_acl.h>
#include <linux/posix_acl_xattr.h>
#include <stdlib.h>
#include <string.h>
#include <sys/xattr.h>

#include "base/alloc.h"

#define POSIX_ACL "system.posix_acl_access"

struct values {
    char wanted[XATTR_SIZE_MAX], present[XATTR_SIZE_MAX];
};

static bool is_absent(int error)
{
    return error == ENODATA || error == ENOTSUP;
}

/* Clears the entries of an ACL that correspond to the mode's bits for the group and for others. */
static void close_acl(char *acl, size_t size_bytes)
{
    struct posix_acl_xattr_entry entry;
    for (size_t at = sizeof(struct posix_acl_xattr_header); at + sizeof entry <= size_bytes;
         at += sizeof entry) {
        memcpy(&entry, acl + at, sizeof entry);
        if (le16toh(entry.e_tag) == ACL_MASK || le16toh(entry.e_tag) == ACL_OTHER) {
            entry.e_perm = 0;
            memcpy(acl + at, &entry, sizeof entry);
        }
    }
}

/* Changes the attribute only if it differs, because setting a label can need a privilege. */
static bool copy_attribute(const char *path, int descriptor, const char *name, struct values *v)
{
    const ssize_t size = getxattr(path, name, v->wanted, sizeof v->wanted);
    if (size < 0 && !is_absent(errno)) {
        return false;
    }
    const ssize_t present_size = fgetxattr(descriptor, name, v->present, sizeof v->present);
    if (size < 0) {
        const bool has_inherited_acl = present_size >= 0 && strcmp(name, POSIX_ACL) == 0;
        return !has_inherited_acl || fremovexattr(descriptor, name) == 0;
    }
    if (strcmp(name, POSIX_ACL) == 0) {
        close_acl(v->wanted, (size_t)size);
    }
    if (present_size == size && memcmp(v->present, v->wanted, (size_t)size) == 0) {
        return true;
    }
    return fsetxattr(descriptor, name, v->wanted, (size_t)size, 0) == 0;
}

enum err file_access_copy(const char *path, int descriptor)
{
    /* Capabilities and integrity hashes belong to the old content, so they are not copied. */
    static const char *const names[] = {POSIX_ACL, "system.nfs4_acl", "security.selinux",
                                        "security.SMACK64"};
    struct values *values = NEW(struct values);
    bool is_copied = true;
    for (size_t i = 0; is_copied && i < sizeof names / sizeof *names; i++) {
        is_copied = copy_attribute(path, descriptor, names[i], values);
    }
    free(values); /* This preserves errno. */
    return is_copied ? ERR_OK : err_from_errno(errno);
}
