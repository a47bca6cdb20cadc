"""Compare a node's answers with those of a plain llama-server on the CPU."""

from concurrent.futures import ThreadPoolExecutor
from statistics import fmean

from tests.gpu.hardware import CONTEXT_TOKENS, IS_REAL
from tests.models.reference import llama_cpp_logprobs, llama_cpp_tokenize

N_TOKENS = 12 if IS_REAL else 4
MAX_ERROR = 0.15 if IS_REAL else 0.05
"""For the mean over the top tokens. Kernels round quantized weights differently. A wrong cache cell costs over 1."""
_OPENINGS = (
    "The lighthouse keeper's password is walrus. ",
    "def fibonacci(n):\n    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)\n",
    "In 1492, three ships left Palos, and ",
    "Bees visit flowers in order to collect nectar. ",
)
_REPEATS = (1, 3, 8, 60) if IS_REAL else (1, 1, 1, 2)
"""On a real GPU, the last prompt needs several batches."""


def create_prompts(hardware, model):
    """Return the token IDs of prompts that differ in length and share no prefix."""
    texts = [f"{opening * count}Next," for opening, count in zip(_OPENINGS, _REPEATS, strict=True)]
    prompts = llama_cpp_tokenize(hardware.program, model, [{"content": text} for text in texts])
    return [tuple(prompt[: CONTEXT_TOKENS - 2 * N_TOKENS]) for prompt in prompts]


def complete(home, prompt, n_tokens=N_TOKENS, on_token=lambda: None):
    """Return a greedy completion's logprob entries."""
    request = {"raw": True, "prompt_token_ids": prompt, "top_logprobs": 5}
    request |= {"messages": [{"role": "user", "content": ""}], "sampling": {"temperature": 0, "max_tokens": n_tokens}}
    entries = []
    with home.client() as client:
        for event in client.stream("chat", **request):
            for entry in event.get("logprobs") or ():
                entries.append(entry)
                on_token()
    return entries


def measure_error(hardware, model, prompt, entries):
    """Return the mean distance of the entries' top logprobs from the CPU's, for the same tokens."""
    completion = tuple(entry["token_id"] for entry in entries)
    options = "--device", "none", "--no-warmup", "--ctx-size", str(CONTEXT_TOKENS)
    rows = llama_cpp_logprobs(hardware.program, model, prompt, completion, options)
    errors = []
    for entry, row in zip(entries, rows, strict=True):
        lowest = min(row.values())
        errors += [abs(top["logprob"] - row.get(top["token_id"], lowest)) for top in entry["top_logprobs"]]
    return fmean(errors)


def assert_matches_cpu(home, hardware, model, max_error=MAX_ERROR):
    """Check one request alone, and then several at once, one of which is cached. Return their errors."""
    prompts = create_prompts(hardware, model)
    answers = [complete(home, prompts[0])]
    with ThreadPoolExecutor(len(prompts)) as pool:
        answers += pool.map(lambda prompt: complete(home, prompt), prompts)
    pairs = zip([prompts[0], *prompts], answers, strict=True)
    errors = [measure_error(hardware, model, prompt, entries) for prompt, entries in pairs]
    print("logprob errors:", [round(error, 3) for error in errors])
    assert max(errors) < max_error
    return errors
