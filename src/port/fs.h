/* File system interface for the data directory. Paths are relative, contain no "..", and are at
 * most one level deep ("wal/0000000000000001.log").
 *
 * Durability follows POSIX and is enforced by the simulator. Written data survives a host crash
 * only after sync(). A create, rename or remove survives only after sync_dir() on the parent
 * directory. A process crash loses no written data. Never retry a failed sync(): the state of the
 * unsynced data is undefined.
 *
 * All functions block. Call them from the disk thread or before the event loop starts.
 * Errors: ERR_IO, ERR_NO_SPACE, ERR_NOT_FOUND, ERR_EXISTS, ERR_LOCKED. */
#ifndef MK_PORT_FS_H
#define MK_PORT_FS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"

struct fs_file; /* Defined by the implementation. */

enum fs_open_flags {
    FS_READ = 0,
    FS_WRITE = 1 << 0, /* read and write */
    FS_CREATE = 1 << 1,
    FS_EXCLUSIVE = 1 << 2, /* With FS_CREATE, fail with ERR_EXISTS if the file exists. */
    /* Bypass the page cache where possible: reads come from the device, and writes start on their
     * way to it at once. Where the file system overwrites in place, the next sync of any file then
     * makes them durable. This is only a hint, so safety must not depend on it. */
    FS_UNCACHED = 1 << 3,
};

struct fs_vtable {
    enum err (*open)(void *ctx, const char *name, unsigned flags, struct fs_file **out);
    void (*close)(struct fs_file *file);
    /* Reads up to size bytes; *got < size only at the end of the file. */
    enum err (*read)(struct fs_file *file, uint64_t offset_bytes, void *out, size_t size_bytes,
                     size_t *got);
    /* Writes all chunks contiguously, starting at the offset. */
    enum err (*write)(struct fs_file *file, uint64_t offset_bytes, const struct bytes *chunks,
                      size_t chunks_count);
    enum err (*sync)(struct fs_file *file); /* fdatasync */
    enum err (*truncate)(struct fs_file *file, uint64_t size_bytes);
    /* Preallocates [0, size) so that writes to that range cannot run out of space. New space reads
     * as zeros. */
    enum err (*allocate)(struct fs_file *file, uint64_t size_bytes);
    enum err (*size)(struct fs_file *file, uint64_t *out_bytes);
    /* Takes an exclusive lock until the file is closed. Errors: ERR_LOCKED. */
    enum err (*lock)(struct fs_file *file);
    enum err (*rename)(void *ctx, const char *from, const char *to);
    /* Removes the name at once. If the disk has room for another file of the same size, the space
     * may be freed in the background. */
    enum err (*remove)(void *ctx, const char *name);
    /* Succeeds if the directory already exists. */
    enum err (*make_dir)(void *ctx, const char *name);
    enum err (*sync_dir)(void *ctx, const char *name); /* "." is the data directory. */
    /* Calls each(arg, name) for every entry in dir, in ascending order. */
    enum err (*list)(void *ctx, const char *dir, void (*each)(void *arg, const char *name),
                     void *arg);
    /* Checks that a file or directory is writable. Unlike the other functions, this one resolves the
     * path of the data directory again, so it fails after a move or an unmount. Optional. */
    enum err (*check_writable)(void *ctx, const char *name, struct errmsg *errmsg);
    /* Returns the space that is available to this process, or UINT64_MAX if it is unknown. */
    uint64_t (*free_bytes)(void *ctx);
    /* Returns the size of the file system, or 0 if it is unknown. */
    uint64_t (*capacity_bytes)(void *ctx);
    /* Returns how many more files can be created, or UINT64_MAX if that is unknown. Optional. */
    uint64_t (*free_inodes)(void *ctx);
    /* Returns the data directory path, for use in messages. */
    const char *(*path)(void *ctx);
};

struct fs_port {
    void *ctx;
    const struct fs_vtable *v;
};

#endif
