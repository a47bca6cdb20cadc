// Fails as llama.cpp's CUDA backend does, through its real logger and abort function. The argument is CUDA's reason.
#include <sys/resource.h>
#include <unistd.h>

enum ggml_log_level { GGML_LOG_LEVEL_ERROR = 4 };
extern "C" void ggml_abort(const char *, int, const char *, ...);

struct common_log;
common_log *common_log_main();
void common_log_add(common_log *, ggml_log_level, const char *, ...);

int main(int, char **argv) {
    const rlimit no_core_file = {};
    setrlimit(RLIMIT_CORE, &no_core_file);
    common_log *log = common_log_main();
    usleep(20000);  // The logging thread of a running server is asleep.
    common_log_add(log, GGML_LOG_LEVEL_ERROR, "CUDA error: %s\n", argv[1]);
    common_log_add(log, GGML_LOG_LEVEL_ERROR, "  current device: 0, in function alloc at /src/ggml-cuda.cu:500\n");
    ggml_abort("/src/ggml-cuda.cu", 119, "CUDA error");
}
