// A stand-in for libnccl, built on NVIDIA's header. It checks its callers against NCCL's documented rules: one GPU per
// rank, device pointers, a stream of the communicator's GPU, and the same operations in the same order on all ranks.
// Like NCCL's kernels, an operation occupies its stream until all ranks have reached it. It adds in rank order.
#include <fcntl.h>
#include <nccl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <vector>

#include "emulation.h"

using namespace emulation;

namespace {

constexpr int MOST_RANKS = 16;
constexpr size_t MOST_BYTES = size_t{1} << 30;  // of a rank's input; untouched pages cost nothing

enum class Collective { ALL_REDUCE, BROADCAST, ALL_GATHER, REDUCE_SCATTER };

struct Call {
    Collective collective;
    size_t count;
    ncclDataType_t type;
    int op_or_root;

    bool operator==(const Call& other) const {
        return collective == other.collective && count == other.count && type == other.type &&
               op_or_root == other.op_or_root;
    }
};

struct Rank {
    std::atomic<uint64_t> posted, finished;  // numbers of operations
    char gpu[128];
    Call call;
    alignas(64) char input[MOST_BYTES];
};

// The memory that the ranks share. A unique ID is the path of its file.
struct Clique {
    std::atomic<int> joined;
    Rank ranks[MOST_RANKS];
};

struct Member {
    Clique* clique;
    int rank, size;
    int device = current_device();
    uint64_t issued = 0;
    bool is_aborted = false;

    template <typename Test> bool all(Test test) const { return std::all_of(clique->ranks, clique->ranks + size, test); }
};

size_t item_size(ncclDataType_t type) {
    switch (type) {
        case ncclInt8: case ncclUint8: return 1;
        case ncclFloat16: case ncclBfloat16: return 2;
        case ncclInt32: case ncclUint32: case ncclFloat32: return 4;
        case ncclInt64: case ncclUint64: case ncclFloat64: return 8;
        default: return 0;
    }
}

template <typename T, typename Wide = T> void reduce_as(const Member& member, const Call& call, void* output) {
    for (size_t i = 0; i < call.count; i++) {
        const auto of = [&](int rank) { return Wide(reinterpret_cast<T*>(member.clique->ranks[rank].input)[i]); };
        Wide total = of(0);
        for (int rank = 1; rank < member.size; rank++) {
            switch (call.op_or_root) {
                case ncclProd: total *= of(rank); break;
                case ncclMax: total = std::max(total, of(rank)); break;
                case ncclMin: total = std::min(total, of(rank)); break;
                default: total += of(rank);
            }
        }
        static_cast<T*>(output)[i] = T(call.op_or_root == ncclAvg ? total / member.size : total);
    }
}

void reduce(const Member& member, const Call& call, void* output) {
    switch (call.type) {
        case ncclInt8: return reduce_as<int8_t>(member, call, output);
        case ncclUint8: return reduce_as<uint8_t>(member, call, output);
        case ncclInt32: return reduce_as<int32_t>(member, call, output);
        case ncclUint32: return reduce_as<uint32_t>(member, call, output);
        case ncclInt64: return reduce_as<int64_t>(member, call, output);
        case ncclUint64: return reduce_as<uint64_t>(member, call, output);
        case ncclFloat16: return reduce_as<__half, float>(member, call, output);
        case ncclBfloat16: return reduce_as<__nv_bfloat16, float>(member, call, output);
        case ncclFloat32: return reduce_as<float>(member, call, output);
        default: return reduce_as<double>(member, call, output);
    }
}

void deliver(const Member& member, const Call& call, char* output) {
    const size_t bytes = call.count * item_size(call.type);
    if (call.collective == Collective::ALL_REDUCE) reduce(member, call, output);
    if (call.collective == Collective::REDUCE_SCATTER) {
        std::vector<char> whole(bytes);
        reduce(member, call, whole.data());
        memcpy(output, whole.data() + bytes / member.size * member.rank, bytes / member.size);
    }
    if (call.collective == Collective::BROADCAST) memcpy(output, member.clique->ranks[call.op_or_root].input, bytes);
    for (int rank = 0; call.collective == Collective::ALL_GATHER && rank < member.size; rank++) {
        memcpy(output + rank * bytes, member.clique->ranks[rank].input, bytes);
    }
}

// Advances the operation with the given number, which counts from 1.
cudaError_t advance(const Member& member, uint64_t number, const Call& call, const void* input, void* output) {
    if (member.is_aborted) return cudaSuccess;
    Rank& own = member.clique->ranks[member.rank];
    if (own.posted < number) {
        if (!member.all([&](const Rank& each) { return each.finished == number - 1; })) return cudaErrorNotReady;
        own.call = call;
        memcpy(own.input, on_host(input), call.count * item_size(call.type));
        own.posted = number;
    }
    if (!member.all([&](const Rank& each) { return each.posted >= number; })) return cudaErrorNotReady;
    const bool is_matched = member.all([&](const Rank& each) { return each.call == call; });
    if (is_matched) deliver(member, call, on_host(output));
    own.finished = number;
    return is_matched ? cudaSuccess : cudaErrorLaunchFailure;  // NCCL would hang or give wrong results
}

bool is_on_gpu(const void* address, int device) {
    cudaPointerAttributes attributes;
    cudaPointerGetAttributes(&attributes, address);
    return attributes.type >= cudaMemoryTypeDevice && attributes.device == device;
}

}  // namespace

struct ncclComm : std::shared_ptr<Member> {};

static ncclResult_t issue(ncclComm_t comm, Call call, const void* input, void* output, cudaStream_t stream) {
    if (!comm || !item_size(call.type) || call.count * item_size(call.type) > MOST_BYTES) return ncclInvalidArgument;
    const std::shared_ptr<Member> member = *comm;
    if (!call.count) return ncclSuccess;
    if (!is_on_gpu(input, member->device) || !is_on_gpu(output, member->device)) return ncclInvalidArgument;
    emulation_delay(stream, 1e-3 * setting("EMULATED_NCCL_DELAY_MS", 0), nullptr);
    Lock lock;
    if (device_of(stream) != member->device) return ncclUnhandledCudaError;
    counter("nccl_calls")++;
    enqueue_waiting(stream, [=, number = ++member->issued] { return advance(*member, number, call, input, output); });
    return ncclSuccess;
}

ncclResult_t ncclGetVersion(int* version) {
    *version = NCCL_VERSION_CODE;
    return ncclSuccess;
}

const char* ncclGetErrorString(ncclResult_t) { return "reported by the stand-in for NCCL"; }
const char* ncclGetLastError(ncclComm_t) { return ""; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
    *id = {};
    strcpy(id->internal, "/tmp/emulated-nccl-XXXXXX");  // virtual hosts share /tmp, but not their process IDs
    const int file = mkstemp(id->internal);
    const bool is_created = file >= 0 && !ftruncate(file, sizeof(Clique));
    close(file);
    return is_created ? ncclSuccess : ncclSystemError;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t*) {
    if (rank < 0 || rank >= size || size > MOST_RANKS) return ncclInvalidArgument;
    if (setting("EMULATED_NCCL_BROKEN", 0)) {
        if (rank == 0) unlink(id.internal);
        return ncclSystemError;
    }
    const int file = open(id.internal, O_RDWR);
    void* mapped = mmap(nullptr, sizeof(Clique), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (mapped == MAP_FAILED) return ncclSystemError;
    const Member member{static_cast<Clique*>(mapped), rank, size};
    char* gpu = member.clique->ranks[rank].gpu;
    cudaDeviceGetPCIBusId(gpu, 16, member.device);
    gethostname(gpu + strlen(gpu), 100);
    for (member.clique->joined++; member.clique->joined < size;) usleep(200);
    unlink(id.internal);
    for (int one = 0; one < size; one++) {
        for (int other = 0; other < one; other++) {
            if (!strcmp(member.clique->ranks[one].gpu, member.clique->ranks[other].gpu)) return ncclInvalidUsage;
        }
    }
    *comm = new ncclComm{std::make_shared<Member>(member)};
    Lock lock;
    counter("nccl_communicators")++;
    return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
    return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
    Lock lock;
    counter("nccl_communicators")--;
    delete comm;
    return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
    {
        Lock lock;
        counter("nccl_aborts")++;
        (*comm)->is_aborted = true;
    }
    return ncclCommDestroy(comm);
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) {
    *error = setting("EMULATED_NCCL_BROKEN", 0) ? ncclRemoteError : ncclSuccess;
    return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* count) {
    *count = (*comm)->size;
    return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
    *rank = (*comm)->rank;
    return ncclSuccess;
}

ncclResult_t ncclGroupStart() { return ncclSuccess; }
ncclResult_t ncclGroupEnd() { return ncclSuccess; }

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
    if (op >= ncclNumOps) return ncclInvalidArgument;
    return issue(comm, {Collective::ALL_REDUCE, count, type, op}, input, output, stream);
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
    if (!comm || op >= ncclNumOps) return ncclInvalidArgument;
    return issue(comm, {Collective::REDUCE_SCATTER, count * (*comm)->size, type, op}, input, output, stream);
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
    const bool is_root = comm && (*comm)->rank == root;  // only the root's input has to be valid
    return issue(comm, {Collective::BROADCAST, count, type, root}, is_root ? input : output, output, stream);
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
    return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
    return issue(comm, {Collective::ALL_GATHER, count, type, 0}, input, output, stream);
}
