/* An LD_PRELOAD library that asks a callback before each read, write, sync and truncate under one directory. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

typedef int (*callback)(const char *operation, const char *path, int file, long long offset);
static callback must_fail;
static char root[4096];
static __thread int is_in_callback;

void intercept_io(const char *directory, callback function) {
    snprintf(root, sizeof root, "%s", directory);
    must_fail = function;
}

static int fails(const char *operation, int file, long long offset) {
    if (!must_fail || is_in_callback) return 0;
    char link[64], path[4096];
    int saved = errno, result = 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t size = readlink(link, path, sizeof path - 1);
    path[size < 0 ? 0 : size] = 0;
    if (!strncmp(path, root, strlen(root))) {
        is_in_callback = 1;
        result = must_fail(operation, path + strlen(root), file, offset);
        is_in_callback = 0;
    }
    errno = result ? EIO : saved;
    return result;
}

#define WRAP(operation, type, name, parameters, arguments, offset)    \
    type name parameters {                                            \
        static type(*real) parameters;                                \
        if (!real) real = dlsym(RTLD_NEXT, #name);                    \
        return fails(operation, file, offset) ? -1 : real arguments;  \
    }

WRAP("read", ssize_t, read, (int file, void *to, size_t size), (file, to, size), -1)
WRAP("read", ssize_t, pread, (int file, void *to, size_t size, off_t at), (file, to, size, at), at)
WRAP("read", ssize_t, pread64, (int file, void *to, size_t size, off64_t at), (file, to, size, at), at)
WRAP("write", ssize_t, write, (int file, const void *from, size_t size), (file, from, size), -1)
WRAP("write", ssize_t, pwrite, (int file, const void *from, size_t size, off_t at), (file, from, size, at), at)
WRAP("write", ssize_t, pwrite64, (int file, const void *from, size_t size, off64_t at), (file, from, size, at), at)
WRAP("sync", int, fsync, (int file), (file), -1)
WRAP("sync", int, fdatasync, (int file), (file), -1)
WRAP("truncate", int, ftruncate, (int file, off_t size), (file, size), -1)
WRAP("truncate", int, ftruncate64, (int file, off64_t size), (file, size), -1)
