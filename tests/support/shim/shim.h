/* A library for LD_PRELOAD. It lets tests cut the power of a process, and records the order of its writes and sends.
 *
 * Power loss. A call that changes files below $SHIM_DIR is carried out, but first an undo record is appended to
 * $SHIM_STATE/undo. Changes that become durable are marked in the same file:
 *   - a write through an O_DSYNC or O_SYNC descriptor, after it has returned
 *   - all writes that an fsync or fdatasync covers
 *   - the entries of a directory that was fsynced
 * After the process is dead, shim.power_loss() undoes all unmarked changes, the newest first. It leaves what a disk
 * would have kept. The undo file is written with plain write(2), so it survives the kill, but no real power loss.
 *   SHIM_LIE=1        no change is ever marked durable, as on a disk that acknowledges writes and loses them
 *   SHIM_NO_DIRECT=1  O_DIRECT is refused with EINVAL, as some file systems do
 *
 * Full and hanging disks. While the file $SHIM_FULL exists, no file below $SHIM_DIR is created or grows (ENOSPC).
 * While $SHIM_HANG exists, no write or sync below $SHIM_DIR begins.
 *
 * Slow disks. With $SHIM_RATE, each write below $SHIM_DIR takes as long as on a disk with this many bytes per second.
 * With $SHIM_LATENCY_NS, each one takes so much longer, as on a volume in a cloud.
 *
 * Trace. With $SHIM_TRACE, each write and sync below $SHIM_DIR and each send on a socket appends two lines to
 * $SHIM_TRACE.<pid>, one before it begins and one after it has returned:
 *   time sequence thread event inode offset length flag bytes
 *   - time: nanoseconds of CLOCK_MONOTONIC, which all processes share
 *   - event: wb and we for a write, sb and se for a sync, tb and te for a send
 *   - length: the requested number of bytes (..b), or the result (..e)
 *   - flag: 1 if the write is durable when it returns
 *   - bytes: in hex; "-" for none, and for a write of zeros
 *
 * Wall clock. The file $SHIM_CLOCK holds an int64_t, which may change: the ns that CLOCK_REALTIME is ahead.
 *
 * Clock. A program that runs under this library can move its own CLOCK_BOOTTIME: see shim_ahead. A suspend of the
 * machine has the same effect.
 *
 * Calls that cannot be undone, such as shared writable mappings and sendfile into a file, abort the process with a
 * message. Only SQLite's index of a WAL and the file of a lease may be mapped.
 * io_uring and direct system calls are not seen. The node uses neither.
 */
#ifndef PAXOS_TEST_SHIM_H
#define PAXOS_TEST_SHIM_H

#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include <stdbool.h>
#include <stdint.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <sys/uio.h>

enum undo_kind {
    UNDO_DATA = 1,   /* the bytes at offset were `data`, the file size was old_size; length: number of new bytes */
    UNDO_CREATE,     /* entry `name` of directory `dir` did not exist */
    UNDO_REMOVE,     /* entry `name` of directory `dir` was the file `ino` (kept in $SHIM_STATE/graves) */
    UNDO_RENAME,     /* `ino` was dir/name; dir2/name2 was the file `replaced` (0: none) */
    UNDO_MKDIR,      /* directory `name` did not exist */
    UNDO_RMDIR,      /* directory `name` existed */
    MARK_DONE,       /* the first `length` bytes of record `mark` are durable */
    MARK_CANCELLED,  /* the call of record `mark` failed: nothing to undo */
    MARK_SYNCED      /* records about `ino`, a file or a directory, before byte `mark` of the undo file are durable */
};

/* data_size bytes and both names follow. shim.py reads this struct, so change both together. */
struct undo_record {
    uint32_t magic, kind;
    uint64_t id, mark, ino, dir, dir2, replaced, offset, length, old_size;
    uint32_t data_size, name_size, name2_size, pid;
};
#define UNDO_MAGIC 0x4f444e55u /* "UNDO" */

struct place { /* where a path points: an entry of a directory */
    bool inside;
    int parent;         /* O_PATH descriptor of the directory, or -1 */
    uint64_t directory; /* its inode */
    char name[256];
};

enum descriptor_kind { FD_OTHER, FD_FILE, FD_DIRECTORY, FD_SOCKET };

extern bool shim_undoing, shim_tracing, shim_lying, shim_no_direct;
extern const char *shim_full, *shim_hang;
extern int64_t shim_ahead;               /* ns that CLOCK_BOOTTIME is ahead of the real one */
extern uint64_t shim_waits, shim_spins;  /* number of calls of epoll_wait, and of those that came without a reason */

bool shim_is_full(void);
void shim_wait_while_hung(void);
void shim_take_time(uint64_t length); /* waits as long as a slow disk writes this many bytes */

_Noreturn void shim_die(const char *what);
enum descriptor_kind shim_classify(int fd, struct stat *st);
void shim_locate(int dirfd, const char *path, struct place *place);
void shim_leave(struct place *place);

void shim_lock(uint64_t ino);
void shim_unlock(uint64_t ino);
void shim_lock_names(void);
void shim_unlock_names(void);

uint64_t shim_undo(struct undo_record *record, const void *data, const char *name, const char *name2);
uint64_t shim_undo_size(void);
void shim_mark(enum undo_kind kind, uint64_t ino, uint64_t mark, uint64_t length);
void shim_bury(struct place *place, uint64_t ino);

void shim_trace(const char *event, uint64_t ino, uint64_t offset, int64_t length, int flag,
                const struct iovec *iov, int count);

#endif
