# "make chat" talks to a small model, "make test" runs the quick tests. Both make first what they need.
#
#   PYTHON=/path/to/python3.12   the Python to use (else the first on PATH from 3.11 to 3.14)
#   BACKEND=cuda                 the CUDA build of MLX on Linux (else the CPU build; macOS always has Metal)
#   PROMPT="..."                 what "make chat" asks
#   SUITE=replay                 which tests/accept/*.py "make accept" runs
#   SEEDS=200                    how many seeds "make sim" runs
#   MINUTES=10                   how long "make soak" lasts
#   MODELS=135m                  which model "make test-models" runs: 135m, 1.7b or all (default)
#   MODEL_CACHE=DIR              where "make test-models" keeps its downloads and GGUF files (default: build/test-models)
#   EXO=/path/to/exo             the executable that "make test-models" tests (default: .venv/bin/exo)

PROMPT ?= What is the capital of France? Answer in one sentence.
SEEDS ?= 200
MINUTES ?= 10

export PYTHON BACKEND

# Where this is set, each of the hundreds of processes of the tests would compile its libraries anew.
unexport PYTHONDONTWRITEBYTECODE

# The prompt reaches the shell through the environment, as it was written: no quote, dollar or backtick in it is read
# by make or by the shell.
unexport PROMPT
export CHAT_PROMPT := $(value PROMPT)

.PHONY: help env llamacpp ready chat test test-models check lock bench accept docs sim soak clean

help:
	@echo "make env      make .venv from the lock"
	@echo "make llamacpp fetch what the tests of the engine llamacpp need"
	@echo "make chat     ask the small model something: make chat PROMPT=\"...\""
	@echo "make test     the quick tests"
	@echo "make test-models  compare real models with llama.cpp and mlx-lm: make test-models MODELS=135m"
	@echo "make check    all that .ci/run does, but without installing system packages"
	@echo "make accept   the long tests: make accept SUITE=replay"
	@echo "make sim      the cluster under faults: make sim SEEDS=200"
	@echo "make soak     real nodes that are killed and frozen while people chat: make soak MINUTES=10"
	@echo "make bench    measure"
	@echo "make docs     write man pages and completions anew"
	@echo "make lock     write requirements/ anew; UPGRADE=1 takes newer versions"
	@echo "make clean    remove all that make made"

env:
	@sh tools/env.sh

llamacpp: ready
	@sh tools/llamacpp.sh

ready:
	@sh tools/env.sh quiet

chat: ready
	@.venv/bin/exo chat --temperature 0 --no-stdin -- "$$CHAT_PROMPT"
	@command -v exo > /dev/null || echo "to have exo on the path: . .venv/bin/activate" >&2

# A worker that crashes ends the run: xdist would go on without it, and wait for ever at the end.
test: ready
	@.venv/bin/pytest -q -n 3 --max-worker-restart 0 --dist loadfile --no-loadscope-reorder -m "not system and not long and not accept"

test-models: llamacpp
	@.venv/bin/pytest tests/models -q -rfEs --tb=short $(if $(MODELS),--models="$(MODELS)") \
		$(if $(MODEL_CACHE),--model-cache="$(MODEL_CACHE)") $(if $(EXO),--exo="$(EXO)")

check:
	@.ci/run --without-packages

accept: llamacpp
	@test -f "tests/accept/$(SUITE).py" || { echo "usage: make accept SUITE=..., one of:" tests/accept/*.py; exit 2; }
	@.venv/bin/pytest --timeout 7200 -m accept "tests/accept/$(SUITE).py"

sim: ready
	@.venv/bin/python -m tests.sim --seeds $(SEEDS)

soak: ready
	@.venv/bin/python -m tests.soak --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

bench: llamacpp
	@.venv/bin/python -m bench

docs: ready
	@.venv/bin/python -m exo_cli.manual write

lock:
	@sh tools/lock.sh

clean:
	rm -rf .venv .uv .uv-cache .env-lock build dist
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find exo_cli tests bench tools -name __pycache__ -type d -prune -exec rm -rf {} + 2>/dev/null || true
