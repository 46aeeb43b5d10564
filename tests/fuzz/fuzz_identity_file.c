/* Fuzzes the identity file parser. If the first byte is odd, the remaining input is given a valid
 * checksum. The file must either round-trip or be rejected with an error message. */
#include <stdint.h>

#include "base/assert.h"
#include "base/bytes.h"
#include "sim/fs/fs.h"
#include "store/identity.h"
#include "store/small_file.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

static void write_file(const struct fs_port *fs, const char *name, struct bytes content)
{
    struct fs_file *file;
    enum err err = fs->v->open(fs->ctx, name, FS_WRITE | FS_CREATE, &file);
    ASSERT(err == ERR_OK);
    err = fs->v->write(file, 0, &content, 1);
    ASSERT(err == ERR_OK);
    fs->v->close(file);
}

static void read_identity(const struct fs_port *fs)
{
    struct store_identity identity, again;
    struct errmsg errmsg = {{0}};
    enum err err = identity_read(fs, &identity, &errmsg);
    ASSERT((err == ERR_OK) == (errmsg.text[0] == 0));
    if (err == ERR_OK) {
        ASSERT(identity_write(fs, &identity, &errmsg) == ERR_OK);
        ASSERT(identity_read(fs, &again, &errmsg) == ERR_OK);
        ASSERT(again.node_id == identity.node_id && again.cluster_id == identity.cluster_id);
        ASSERT(bytes_equal(buffer_bytes(&again.bootstrap), buffer_bytes(&identity.bootstrap)));
        identity_close(&again);
    }
    identity_close(&identity);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size == 0 || size > SMALL_FILE_BYTES_MAX / 2) {
        return 0;
    }
    struct sim_fs *disk = sim_fs_new(1, "fuzz");
    const struct fs_port *fs = sim_fs_port(disk);
    struct bytes content = bytes_of(data + 1, size - 1);
    if ((data[0] & 1) != 0) {
        struct errmsg errmsg = {{0}};
        struct buffer whole = {0};
        buffer_add_bytes(&whole, content);
        enum err err = small_file_replace(fs, "identity", &whole, &errmsg);
        ASSERT(err == ERR_OK);
        buffer_close(&whole);
    } else {
        write_file(fs, "identity", content);
    }
    read_identity(fs);
    sim_fs_free(disk);
    return 0;
}
