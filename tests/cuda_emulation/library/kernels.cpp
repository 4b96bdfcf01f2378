// Modules and launches. A module is PTX text. Each kernel is translated to a shared library when it is first used.
#include <dlfcn.h>
#include <ucontext.h>
#include <unistd.h>

#include <array>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <memory>
#include <vector>

#include "emulation.h"

using namespace emulation;

struct CUmod_st {
    std::string file;  // named after a hash of the PTX
    int device;
};

struct CUfunc_st {
    void (*launch)(const unsigned* dimensions, char** arguments);
    const int* argument_sizes;  // ends with 0
    bool sleeps;
    int device;
};

struct CUlinkState_st {
    std::string ptx;
};

static std::string hash_of(const std::string& text) { return std::to_string(std::hash<std::string>()(text)); }

// Runs a kernel that sleeps while it waits for other processes, up to its next sleep each time.
class Coroutine {
  public:
    explicit Coroutine(std::function<void()> body) : body_(std::move(body)) {}

    cudaError_t resume() {
        if (!stack_) {
            stack_.reset(new char[STACK]);
            getcontext(&own_);
            own_.uc_stack = {stack_.get(), 0, STACK};
            own_.uc_link = &caller_;
            makecontext(&own_, [] { running->body_(), running->result_ = cudaSuccess; }, 0);
        }
        running = this;
        swapcontext(&caller_, &own_);
        return result_;
    }

    static void suspend(int has_trapped) {
        running->result_ = has_trapped ? cudaErrorLaunchFailure : cudaErrorNotReady;
        swapcontext(&running->own_, &running->caller_);
    }

  private:
    static constexpr size_t STACK = 1 << 16;
    static inline Coroutine* running;
    std::function<void()> body_;
    std::unique_ptr<char[]> stack_;
    ucontext_t own_, caller_;
    cudaError_t result_;
};

extern "C" {

CUresult cuModuleLoadData(CUmodule* module, const void* image) {
    REQUIRE_CONTEXT;
    const char* ptx = static_cast<const char*>(image);
    if (!strstr(ptx, ".version")) return CUDA_ERROR_INVALID_IMAGE;  // machine code cannot be emulated
    Lock lock;
    *module = new CUmod_st{KERNEL_CACHE "/" + hash_of(ptx), current_device()};
    if (access((*module)->file.c_str(), F_OK)) {
        std::string draft = (*module)->file + ".XXXXXX";
        close(mkstemp(draft.data()));
        std::ofstream(draft) << ptx;
        rename(draft.c_str(), (*module)->file.c_str());
    }
    for (const char* at = ptx; (at = strstr(at, ".entry")); at++) counter("kernels_loaded")++;
    return CUDA_SUCCESS;
}

CUresult cuModuleUnload(CUmodule module) {
    delete module;
    return CUDA_SUCCESS;
}

CUresult cuModuleGetFunction(CUfunction* function, CUmodule module, const char* name) {
    REQUIRE_CONTEXT;
    const std::string file = module->file + "." + hash_of(name) + ".so";
    const std::string command = TRANSLATE " '" + module->file + "' '" + name + "' '" + file + "'";
    if (access(file.c_str(), F_OK) && system(command.c_str())) return CUDA_ERROR_INVALID_PTX;
    void* library = dlopen(file.c_str(), RTLD_NOW);
    if (!library) {
        fprintf(stderr, "%s\n", dlerror());
        return CUDA_ERROR_INVALID_PTX;
    }
    const bool sleeps = *static_cast<const int*>(dlsym(library, "sleeps"));
    if (sleeps) *static_cast<void (**)(int)>(dlsym(library, "suspend")) = Coroutine::suspend;
    *function = new CUfunc_st{reinterpret_cast<decltype(CUfunc_st::launch)>(dlsym(library, "launch")),
                              static_cast<const int*>(dlsym(library, "argument_sizes")), sleeps, module->device};
    return CUDA_SUCCESS;
}

CUresult cuFuncGetAttribute(int* value, CUfunction_attribute attribute, CUfunction) {
    *value = attribute == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK ? 1024 : 0;
    return CUDA_SUCCESS;
}

CUresult cuLaunchKernel(CUfunction kernel, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                        unsigned block_y, unsigned block_z, unsigned, CUstream stream, void** given, void**) {
    if (stands_in_for(LAUNCH)) return CUDA_SUCCESS;
    REQUIRE_CONTEXT;
    Lock lock;
    if (kernel->device != current_device() || device_of(stream) != current_device()) return CUDA_ERROR_INVALID_HANDLE;
    if (!grid_x || !grid_y || !grid_z || block_x * block_y * block_z - 1 >= 1024) return CUDA_ERROR_INVALID_VALUE;
    counter("launches")++;
    const std::array dimensions{grid_x, grid_y, grid_z, block_x, block_y, block_z};
    std::vector<std::vector<char>> values;
    for (int i = 0; kernel->argument_sizes[i]; i++) {
        values.emplace_back(static_cast<char*>(given[i]), static_cast<char*>(given[i]) + kernel->argument_sizes[i]);
    }
    auto run = [kernel, dimensions, values = std::move(values)]() mutable {
        std::vector<char*> arguments;
        for (auto& value : values) arguments.push_back(value.data());
        kernel->launch(dimensions.data(), arguments.data());
    };
    if (kernel->sleeps) {
        enqueue_waiting(stream, [it = std::make_shared<Coroutine>(std::move(run))] { return it->resume(); });
    } else {
        enqueue(stream, std::move(run));
    }
    return CUDA_SUCCESS;
}

// CuPy passes PTX through the linker before it loads it. This linker returns its single input.

CUresult cuLinkCreate(unsigned, CUjit_option*, void**, CUlinkState* state) {
    *state = new CUlinkState_st;
    return CUDA_SUCCESS;
}

CUresult cuLinkAddData(CUlinkState state, CUjitInputType, void* data, size_t size, const char*, unsigned, CUjit_option*,
                       void**) {
    if (!state->ptx.empty()) return CUDA_ERROR_NOT_SUPPORTED;
    state->ptx.assign(static_cast<char*>(data), size);
    return CUDA_SUCCESS;
}

CUresult cuLinkComplete(CUlinkState state, void** image, size_t* size) {
    *image = state->ptx.data();
    *size = state->ptx.size() + 1;
    return CUDA_SUCCESS;
}

CUresult cuLinkDestroy(CUlinkState state) {
    delete state;
    return CUDA_SUCCESS;
}
}
