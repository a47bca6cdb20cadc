/* The calls of libnvidia-ml.so.1 and libcuda.so.1 that exo makes. fake_gpus.py writes their answers beside the library.
 * The address "-" or a negative size is "not supported", and a card named "lost" has fallen off the bus. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <libgen.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { SUCCESS = 0, NOT_SUPPORTED = 3, INSUFFICIENT_SIZE = 7, DRIVER_NOT_LOADED = 9, GPU_IS_LOST = 15, MAX_ROWS = 16 };

typedef struct { char uuid[96], address[32], name[96]; long long total, free; int major, minor, cores; } Card;
typedef struct { char legacy_id[16]; unsigned ids[5]; char bus_id[32]; } PciInfo;
typedef struct { unsigned long long total, free, used; } Memory;
typedef struct { unsigned pid; unsigned long long used; unsigned gpu_instance, compute_instance; } Process;

static Card cards[MAX_ROWS];
static int n_cards, cuda_version;
static unsigned char cuda_uuids[MAX_ROWS][16];
static int n_cuda_uuids;

static FILE *open_file(const char *name, const char *mode) {
    Dl_info library;
    char path[4096];
    dladdr(open_file, &library);
    snprintf(path, sizeof path, "%s/%s", dirname(strdupa(library.dli_fname)), name);
    return fopen(path, mode);
}

int nvmlInitWithFlags(unsigned flags) {
    FILE *calls = open_file("calls", "a"), *file = open_file("cards", "r");
    FILE *hangs = open_file("hangs", "r");
    fprintf(calls, "%d\n", getpid());
    fclose(calls);
    if (hangs) sleep(60);
    if (!file || fscanf(file, "%d", &cuda_version) != 1) return DRIVER_NOT_LOADED;
    for (Card *c = cards; n_cards < MAX_ROWS; c++, n_cards++) {
        const char *format = "%95s %31s %lld %lld %d %d %d %95[^\n]";
        int n = fscanf(file, format, c->uuid, c->address, &c->total, &c->free, &c->major, &c->minor, &c->cores, c->name);
        if (n != 8) break;
    }
    return SUCCESS;
}

int nvmlSystemGetCudaDriverVersion(int *version) {
    *version = cuda_version;
    return SUCCESS;
}

int nvmlDeviceGetCount_v2(unsigned *count) {
    *count = n_cards;
    return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, Card **card) {
    *card = &cards[index];
    return strcmp(cards[index].name, "lost") ? SUCCESS : GPU_IS_LOST;
}

int nvmlDeviceGetUUID(Card *card, char *uuid, unsigned size) {
    snprintf(uuid, size, "%s", card->uuid);
    return SUCCESS;
}

int nvmlDeviceGetName(Card *card, char *name, unsigned size) {
    snprintf(name, size, "%s", card->name);
    return SUCCESS;
}

int nvmlDeviceGetPciInfo_v3(Card *card, PciInfo *info) {
    if (!strcmp(card->address, "-")) return NOT_SUPPORTED;
    strcpy(info->bus_id, card->address);
    return SUCCESS;
}

int nvmlDeviceGetMemoryInfo(Card *card, Memory *memory) {
    if (card->total < 0) return NOT_SUPPORTED;
    *memory = (Memory){card->total, card->free, card->total - card->free};
    return SUCCESS;
}

int nvmlDeviceGetCudaComputeCapability(Card *card, int *major, int *minor) {
    *major = card->major;
    *minor = card->minor;
    return SUCCESS;
}

int nvmlDeviceGetNumGpuCores(Card *card, unsigned *cores) {
    *cores = card->cores;
    return card->cores ? SUCCESS : NOT_SUPPORTED;
}

int nvmlDeviceGetComputeRunningProcesses_v3(Card *card, unsigned *count, Process *processes) {
    FILE *file = open_file("processes", "r");
    unsigned capacity = *count, pid;
    char uuid[96];
    long long used;
    *count = 0;
    while (file && fscanf(file, "%95s %u %lld", uuid, &pid, &used) == 3) {
        if (strcmp(uuid, card->uuid)) continue;
        if (*count < capacity) processes[*count] = (Process){pid, used};
        ++*count;
    }
    return *count > capacity ? INSUFFICIENT_SIZE : SUCCESS;
}

int cuInit(unsigned flags) {
    FILE *file = open_file("cuda-order", "r");
    if (!file) return DRIVER_NOT_LOADED;
    n_cuda_uuids = fread(cuda_uuids, 16, MAX_ROWS, file);
    return SUCCESS;
}

int cuDeviceGetCount(int *count) {
    *count = n_cuda_uuids;
    return SUCCESS;
}

int cuDeviceGet(int *device, int index) {
    *device = index;
    return SUCCESS;
}

int cuDeviceGetUuid(char *uuid, int device) {
    memcpy(uuid, cuda_uuids[device], 16);
    return SUCCESS;
}
