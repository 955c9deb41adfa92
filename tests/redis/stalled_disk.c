// For LD_PRELOAD: syncs hang while the working directory has a file named "stall". If it has one
// named "slow", each sync takes a millisecond longer for each byte of that file.
// With the environment variable SLOW_DISK, each takes 20 ms longer.
// With STALL_ONLY, only the syncs of files whose paths contain its value hang.
// The file "stall-snapshots" and the variable SLOW_SNAPSHOTS stall and slow only snapshots.
// With STALL_READS, the files "stall-log-reads" and "stall-snapshot-reads" stall the reads that
// reach the next MiB of their file.
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int path_contains(int file, const char *text) {
    char link[32], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, text);
}

static int is_selected(int file) {
    const char *only = getenv("STALL_ONLY");
    return !only || path_contains(file, only);
}

static int is_snapshot(int file) {
    return path_contains(file, "/snapshot/");
}

// For the fault-injection harness: sleeps for the milliseconds in the file $SYNC_DELAY_FILE, and
// then appends a space to it, as evidence. Hangs while the file starts with "h".
static void delay_by_file(void) {
    const char *path = getenv("SYNC_DELAY_FILE");
    int control = path ? open(path, O_RDWR | O_APPEND | O_CLOEXEC) : -1;
    if (control < 0) return;

    char text[16] = {0};
    while (pread(control, text, 1, 0) > 0 && text[0] == 'h') usleep(10000);
    if (read(control, text, sizeof text - 1) > 0) {
        usleep(1000 * atoi(text));
        (void)!write(control, " ", 1);
    }
    close(control);
}

static int stalled(long call, int file) {
    struct stat slow;
    while (access("stall", F_OK) == 0 && is_selected(file)) usleep(10000);
    if (stat("slow", &slow) == 0) usleep(slow.st_size * 1000);
    if (getenv("SLOW_DISK")) usleep(20000);
    while (access("stall-snapshots", F_OK) == 0 && is_snapshot(file)) usleep(10000);
    if (getenv("SLOW_SNAPSHOTS") && is_snapshot(file)) usleep(20000);
    delay_by_file();
    return syscall(call, file);
}

ssize_t pread64(int file, void *bytes, size_t count, off_t offset) {
    if (getenv("STALL_READS") && offset >> 20 != (offset + (off_t)count) >> 20) {
        const char *control = is_snapshot(file) ? "stall-snapshot-reads" : "stall-log-reads";
        while (access(control, F_OK) == 0) usleep(10000);
    }
    return syscall(SYS_pread64, file, bytes, count, offset);
}

int fsync(int file) { return stalled(SYS_fsync, file); }
int fdatasync(int file) { return stalled(SYS_fdatasync, file); }
