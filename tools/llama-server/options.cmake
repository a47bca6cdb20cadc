# How the tests' llama.cpp is compiled. A change to anything but a comment causes a new build.

function(set_options value)
    foreach(name ${ARGN})
        set(${name} ${value} CACHE BOOL "")
    endforeach()
endfunction()

# Backends are loaded at run time, as in the official releases, so Vulkan can be added to finished programs.
set_options(ON BUILD_SHARED_LIBS GGML_BACKEND_DL GGML_RPC LLAMA_BUILD_SERVER)
set_options(OFF GGML_NATIVE GGML_CCACHE LLAMA_OPENSSL LLAMA_USE_PREBUILT_UI LLAMA_ALL_WARNINGS GGML_ALL_WARNINGS
    LLAMA_BUILD_APP LLAMA_BUILD_TESTS LLAMA_BUILD_EXAMPLES)

# Most of the compiler's time goes into code that is cold. What runs for every token is fully optimized.
set(CMAKE_C_FLAGS_RELEASE "-O1 -DNDEBUG")
set(CMAKE_CXX_FLAGS_RELEASE "-O1 -DNDEBUG")

function(optimize_hot_code)
    target_compile_options(ggml-base PRIVATE -O3)
    if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
        target_compile_options(ggml-cpu PRIVATE -O3 -march=native)
    else()
        target_compile_options(ggml-cpu PRIVATE -O3 -mcpu=native)
    endif()
    foreach(name batch context graph kv-cache sampler)
        set_source_files_properties(src/llama-${name}.cpp TARGET_DIRECTORY llama PROPERTIES COMPILE_OPTIONS -O3)
    endforeach()
    set_source_files_properties(common/sampling.cpp TARGET_DIRECTORY llama-common PROPERTIES COMPILE_OPTIONS -O3)
    if(TARGET ggml-vulkan)
        target_compile_options(ggml-vulkan PRIVATE -O0)
    endif()
endfunction()
cmake_language(DEFER CALL optimize_hot_code)
