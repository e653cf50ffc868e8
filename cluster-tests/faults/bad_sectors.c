/* Preloaded, it fails each read that meets the words "bad sector", as a disk would. */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int file, void *to, size_t most, off64_t from) {
    ssize_t bytes = syscall(SYS_pread64, file, to, most, from);
    if (bytes > 0 && memmem(to, bytes, "bad sector", 10)) {
        errno = EIO;
        return -1;
    }
    return bytes;
}
