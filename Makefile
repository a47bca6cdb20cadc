# "make chat" prompts a small model; "make test" runs the quick tests. Both set up the environment first.
#
#   PYTHON=/path/to/python3.14   the Python to use (default: the one on PATH that .python-version names)
#   BACKEND=cuda                 the CUDA build of MLX on Linux (default: the CPU build; macOS always has Metal)
#   GPU_PATH=1                   run the GPU code path on the CPU, in any target: make test GPU_PATH=1
#   PROMPT="..."                 the prompt for "make chat"
#   TESTS="tests/oracle -k gguf" the paths and pytest options of "make test-long", "test-slow" and "test-numerics"
#   TYPES="llama qwen3"          which architectures "make oracle" regenerates (default: all that have cases)
#   CPUS="dotprod i8mm neon"     which CPUs "make test-arm" emulates (default: the first two)
#   SEEDS=200                    how many seeds "make sim" runs
#   MINUTES=30                   how long "make explore" lasts
#   MODEL_CACHE=DIR              where the tests keep real models (default: build/test-models)
#   BASE=main                    the commit that "make size" compares with (default: where this branch left main),
#                                or "make plans" (default: HEAD)
#   ARGS="--model 'qwen3*'"      the filters of "make plans"; ARGS=--help lists them

PROMPT ?= What is the capital of France? Answer in one sentence.
SEEDS ?= 200
MINUTES ?= 30

export PYTHON BACKEND
ifeq ($(GPU_PATH),1)
export EXO_EMULATE_GPU := 1
endif

# If this is set, each of the hundreds of test subprocesses recompiles its libraries.
unexport PYTHONDONTWRITEBYTECODE

# Pass the prompt verbatim through the environment, so that quotes, dollar signs and backticks are not interpreted
# by make or by the shell.
unexport PROMPT
export CHAT_PROMPT := $(value PROMPT)

.PHONY: help env llama-server ready chat test test-long test-llamacpp test-slow test-numerics test-gpu test-arm explore check size plans lock bench oracle docs site sim clean

help:
	@echo "make env      create .venv from the lock file"
	@echo "make llama-server  build llama.cpp for the tests, once for all checkouts"
	@echo "make chat     prompt a small model: make chat PROMPT=\"...\""
	@echo "make test     run the quick tests"
	@echo "make test-long  run the long and system tests"
	@echo "make test-llamacpp  run the long tests that use llama.cpp; LLAMACPP_PREFIX names another build"
	@echo "make check    run all CI checks without installing system packages"
	@echo "make test-slow  run real processes under faults, real clients and real weights"
	@echo "make test-numerics  sweep models, kernels and emulated platforms: make test-numerics TESTS=tests/oracle"
	@echo "make test-gpu  check both engines on this machine's GPU: make test-gpu BACKEND=cuda"
	@echo "make test-arm  run the kernel tests and a real model on emulated aarch64 CPUs"
	@echo "make explore  look for new faults with fresh seeds: make explore MINUTES=30"
	@echo "make size     print the change in source lines per package: make size BASE=main"
	@echo "make plans    show how placement plans differ from those of a commit: make plans BASE=main"
	@echo "make oracle   regenerate the expected logits with transformers: make oracle TYPES=llama"
	@echo "make sim      simulate a cluster with fault injection: make sim SEEDS=200"
	@echo "make bench    run the benchmarks"
	@echo "make docs     regenerate the reference, man pages and JSON Schemas"
	@echo "make site     build the manual as a searchable site in build/site"
	@echo "make lock     regenerate requirements/; UPGRADE=1 upgrades the pins"
	@echo "make clean    remove the environment, build output and caches"

env:
	@sh tools/env.sh

llama-server: ready
	@.venv/bin/python tools/llama-server/build.py >/dev/null

ready:
	@sh tools/env.sh quiet

chat:
	@sh tools/env.sh quiet chat
	@.venv/bin/exo chat -m smollm2 --temperature 0 --no-stdin -- "$$CHAT_PROMPT"
	@command -v exo > /dev/null || echo "to add exo to PATH: . .venv/bin/activate" >&2

# Abort if a worker crashes: xdist would otherwise continue without it and hang at the end.
XDIST = --max-worker-restart 0 --dist loadfile --no-loadscope-reorder
PYTEST = .venv/bin/pytest -q

# One process for each core. Under xdist, each would collect every test and import every library.
QUICK_TESTS = $(PYTEST) -m "not long and not system and not slow and not numerics and not explore"
FIRST_HALF = $(addprefix tests/,compat contracts e2e kernels oracle test_patches.py) \
	$(addprefix tests/engine/,inference net node runner store system)

test: ready
	@log=$$(mktemp); $(QUICK_TESTS) $(FIRST_HALF) >"$$log" 2>&1 & \
	$(QUICK_TESTS) $(addprefix --ignore=,$(FIRST_HALF)); status=$$?; \
	wait $$! || status=1; cat "$$log"; rm "$$log"; exit $$status

# These tests mostly wait for other processes, so they need more workers than cores.
test-long: llama-server
	@$(PYTEST) $(XDIST) -n 3 -m "(long or system) and not slow and not numerics and not explore" $(TESTS)

LLAMACPP_TESTS = $(shell grep -rlE --include 'test_*.py' 'llamacpp_env|llama_nodes|rpc_splits' tests | sort)

test-llamacpp:
	@$(MAKE) --no-print-directory test-long TESTS="-k 'not mlx' $(LLAMACPP_TESTS)"

test-slow: llama-server
	@$(PYTEST) $(XDIST) -n 3 --timeout 1800 -m "slow and not numerics and not explore" $(TESTS)

test-numerics: llama-server
	@$(PYTEST) $(XDIST) -n 2 --timeout 7200 -m "numerics and not explore" $(TESTS)

# make test-long runs the same tests on lavapipe.
test-gpu: ready
	@EXO_TEST_REAL_GPU=1 $(PYTEST) -rA --tb=short -m "not slow" tests/gpu

explore: llama-server
	@.venv/bin/python -m tests.explore --minutes $(MINUTES)

KERNEL_TESTS = $(patsubst %,tests/kernels/test_%.py,\
	attention cached_attention graph_primitives kernels panel_matmul recurrence thread_pool)

test-arm: ready
	@sh tools/arm.sh -m "not numerics or model" $(KERNEL_TESTS) tests/numerics/test_arm.py \
		tests/engine/inference/mlx/parallel/test_transports.py::test_all_reduce_gives_every_rank_the_bits_of_numpy

check:
	@.ci/run --without-packages

size: ready
	@.venv/bin/python tools/size.py $(BASE)

plans: ready
	@.venv/bin/python tools/compare_plans.py $(or $(BASE),HEAD) $(ARGS)

oracle: ready
	@sh tools/oracle.sh $(TYPES)

sim: ready
	@.venv/bin/python -m tests.sim --seeds $(SEEDS)

bench: llama-server
	@.venv/bin/python -m bench

docs: ready
	@.venv/bin/python -m tools.manual write

site: ready
	@.venv/bin/zensical build --strict --clean

lock:
	@sh tools/lock.sh

clean:
	rm -rf .venv .uv .uv-cache .env-lock build dist
	rm -rf .cache .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find exo_cli exo_kernels exo_serve tests bench tools -name __pycache__ -type d -prune -exec rm -rf {} + 2>/dev/null || true
