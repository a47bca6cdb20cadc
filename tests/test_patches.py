"""Canaries for the patches of dependencies: each checks what its patch assumes about the installed version."""

import ast
import inspect
import json
import os
import re
import subprocess
import sys
import tomllib
from functools import partial
from importlib.util import find_spec, resolve_name
from pathlib import Path

import mlx.core as mx
import numpy as np
import pynng
import pytest
import trio
from mlx import nn
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.runners import RunnerLoading
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.inference.mlx.emulated_gpu import enforcing_cuda_rules
from exo_cli.engine.inference.mlx.loading.model_check import STORED_DTYPES
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full, import_model_module
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from exo_cli.engine.inference.patch_registry import PATCHES, VERSION_BOUNDS
from exo_cli.engine.net import nng_patches
from exo_cli.engine.net.transport import NngTransport
from exo_cli.engine.runner import blas
from exo_cli.engine.system.software.model_libraries import list_model_types
from exo_cli.engine.system.software.pins import PINNED_VERSIONS, check_pinned_version
from exo_serve import require_server_packages
from tests.support.ports import free_port

ROOT = Path(__file__).parent.parent
BOUNDS = VERSION_BOUNDS | {name: f"=={version}" for name, version in PINNED_VERSIONS.items()}
needs_mlx_vlm = pytest.mark.skipif(find_spec("mlx_vlm") is None, reason="needs the multimodal extra")


def run_python(program, **environment):
    subprocess.run([sys.executable, "-P", "-c", program], check=True, timeout=120, env=os.environ | environment)


def make_llama():
    llama = import_model_module("llama")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "vocab_size": 8}
    return llama.Model(llama.ModelArgs("llama", num_hidden_layers=2, rms_norm_eps=1e-5, **sizes))


# -- the registry -----------------------------------------------------------------------------------------------------


def test_every_patch_has_a_canary_and_a_bound():
    assert [name for name in PATCHES if f"test_{name}" not in globals()] == []
    assert {package for patch in PATCHES.values() for package in patch.packages.split()} == BOUNDS.keys()


def test_bounds_match_pyproject():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = [*project["dependencies"], *(line for extra in project["optional-dependencies"].values() for line in extra)]
    declared = {(item.name, item.specifier) for item in map(Requirement, lines) if item.name in BOUNDS}
    assert declared == {(name, SpecifierSet(bound)) for name, bound in BOUNDS.items()}
    assert all("<" in bound for bound in VERSION_BOUNDS.values())


@pytest.mark.parametrize(
    ("package", "use"),
    [
        ("mlx-lm", lambda: import_model_module("llama")),
        ("mlx-lm", lambda: import_mlx_lm_full("utils")),
        pytest.param("mlx-vlm", lambda: import_mlx_vlm("utils"), marks=needs_mlx_vlm),
        ("pynng", lambda: trio.run(partial(NngTransport.listen, secret=Secret(bytes(32))), "127.0.0.1", free_port())),
        ("hypercorn", lambda: require_server_packages("exo serve")),
    ],
)
def test_another_version_of_a_pinned_package_is_refused(tmp_path, monkeypatch, package, use):
    pinned = PINNED_VERSIONS[package]
    (folder := tmp_path / f"{package.replace('-', '_')}-{pinned}.1.dist-info").mkdir()
    (folder / "METADATA").write_text(f"Name: {package}\nVersion: {pinned}.1\n")
    monkeypatch.syspath_prepend(tmp_path)
    check_pinned_version.cache_clear()
    with pytest.raises((EngineError, FailedError), match=f"needs {package} {pinned}, but .* is {pinned}.1"):
        use()


@pytest.mark.long
def test_only_registered_modules_patch_dependencies():
    idiom = re.compile(
        r"(?m)\bpatches\.[a-z_]+\(|\.__class__ = |sys\.modules\[.*\] = |^ *mx\.[\w.]+ = |__pydantic_(?!config)"
    )
    words = ("patches.", ".__class__", "sys.modules", "mx.", "__pydantic_")  # much faster to find than the idiom
    modules = [name for patch in PATCHES.values() for name in patch.modules.split()]
    registered = {Path(find_spec(resolve_name(name, "exo_cli.engine")).origin) for name in modules}
    files = [
        path.resolve() for package in ("exo_cli", "exo_kernels", "exo_serve") for path in (ROOT / package).rglob("*.py")
    ]
    texts = {path: path.read_text() for path in set(files) - registered - {Path(patches.__file__)}}
    assert [path for path, text in texts.items() if any(word in text for word in words) and idiom.search(text)] == []


# -- MLX, mlx-lm, mlx-vlm and transformers ----------------------------------------------------------------------------


@pytest.mark.parametrize("name", STORED_DTYPES)
def test_stand_in_weights(tmp_path, name):
    header = json.dumps({"w": {"dtype": name, "shape": [1], "data_offsets": [0, STORED_DTYPES[name].size]}}).encode()
    (file := tmp_path / "w.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + bytes(8))
    assert mx.load(str(file))["w"].dtype == STORED_DTYPES[name]


@pytest.mark.long
def test_fp8_decoding():
    """mlx-lm calls `sanitize` on the instance, and `mx.from_fp8` reads E4M3."""
    assert "weights = model.sanitize(weights)" in inspect.getsource(import_mlx_lm_full("utils").load_model)
    assert mx.from_fp8(mx.array([0x38, 0xFE, 0x01], mx.uint8), mx.float32).tolist() == [1, -448, 2**-9]


@pytest.mark.long
def test_cpu_ops():
    """A model that was imported before the patch calls every replacement."""
    run_python("""
import mlx.core as mx
from exo_cli.engine.inference.mlx.loading.model_check import STORED_DTYPES
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full, import_model_module
llama = import_model_module("llama")
from exo_cli.engine.inference.mlx.cpu import ops
ops.has_cpu_kernels, called = lambda: False, set()
names = {"sigmoid", "rms_norm", "rope", "attention", "swiglu"}
def spy(name, function):
    return lambda *args, **kwargs: called.add(name) or function(*args, **kwargs)
vars(ops).update({name: spy(name, getattr(ops, name)) for name in names})
ops.install_cpu_ops()
llama.Model(llama.ModelArgs("llama", 8, 1, 8, 1, 1e-5, 8))(mx.array([[1, 2]]))
assert called == names, called
""")


@pytest.mark.long
@needs_mlx_vlm
def test_encoder_attention():
    x, original = mx.ones((1, 1, 2, 64)), mx.fast.scaled_dot_product_attention
    attend = import_mlx_vlm("models.base").ensure_fused_sdpa
    with patches.replace_temporarily(mx.fast, "scaled_dot_product_attention", lambda queries, *_, **__: 7 * queries):
        assert mx.array_equal(attend(x, x, x, 1.0), 7 * x)
    assert mx.fast.scaled_dot_product_attention is original


def test_kernel_modules():
    class Doubling(nn.Linear):
        def __call__(self, x):
            return 2 * super().__call__(x)

    model, x = nn.Sequential(nn.Linear(2, 2)), mx.ones(2)
    expected = 2 * model(x)
    patches.replace_class(model.layers[0], Doubling)
    assert mx.array_equal(model(x), expected)


@needs_mlx_vlm
def test_mtp_experts():
    experts = import_mlx_vlm("models.switch_layers").SwitchGLU(64, 64, 4)
    nn.quantize(experts, class_predicate=lambda path, _: path == "up_proj")
    x, indices = mx.random.normal((1, 3, 64)), mx.array([[[0, 1], [2, 3], [3, 0]]])
    expected = experts(x, indices)
    for module in (experts.gate_proj, experts.up_proj, experts.down_proj):
        module.global_scale = None
        patches.replace_class(module, getattr(import_model_module("switch_layers"), type(module).__name__))
    assert mx.allclose(experts(x, indices), expected, atol=1e-5)


def test_graph_capture():
    """The export keeps `depends`, numbers reductions as the rules expect, and refuses to evaluate a traced array."""
    events = []
    mx.export_function(events.append, lambda x: mx.depends([x.sum(0, True)], [x.max(0, True)]), mx.zeros(2))
    primitives = [(event["name"], event["arguments"]) for event in events if event["type"] == "primitive"]
    assert sorted(primitives) == [("Depends", []), ("Reduce", [2, [0]]), ("Reduce", [5, [0]])]
    with pytest.raises(ValueError, match="eval"):
        mx.export_function(events.append, np.asarray, mx.zeros(2))


def test_cpu_recurrence():
    """mlx-lm calls the functions that are replaced, with the arguments that the replacements take."""
    gated_delta, ssm = import_model_module("gated_delta"), import_model_module("ssm")
    assert "gated_delta_ops(q, k, v, g, beta, state, mask)" in inspect.getsource(gated_delta.gated_delta_update)
    assert "return ssm_attn(" in inspect.getsource(ssm.ssm_update)
    names = " ".join(inspect.signature(patches.get_original(ssm, "ssm_attn")).parameters)
    assert names == "x A_log B C D dt dt_bias state time_step_limit mask lengths step"
    assert "mx.conv1d(" in inspect.getsource(nn.Conv1d)


@pytest.mark.parametrize("library", ["mlx_lm", pytest.param("mlx_vlm", marks=needs_mlx_vlm)])
def test_chunked_gated_delta(library):
    """The library still loops over tokens, in a function with the arguments that the replacement takes."""
    module = import_model_module("gated_delta") if library == "mlx_lm" else import_mlx_vlm("models.gated_delta")
    sequential = patches.get_original(module, "gated_delta_ops")
    assert " ".join(inspect.signature(sequential).parameters).removesuffix(" state_steps") == "q k v g beta state mask"
    assert "for t in range(T)" in inspect.getsource(sequential)
    assert "gated_delta_ops(q, k, v, g, beta, state, mask" in inspect.getsource(module.gated_delta_update)


def test_attention_modules():
    """The modules that are matched by their members are those whose code the replacements were compared with."""
    sources = {path.stem: path.read_text() for path in Path(import_model_module("base").__file__).parent.glob("*.py")}
    latent = {name for name, text in sources.items() if "self.embed_q =" in text and "self.q_head_dim =" in text}
    assert latent == {"deepseek_v3", "deepseek_v32", "glm4_moe_lite", "kimi_k3", "kimi_linear", "mistral4"}
    assert {name for name, text in sources.items() if "self.attn_logit_softcapping =" in text} == {"gear", "gemma2"}


def test_layer_kernels():
    """These are the models whose layers the replacements were compared with, in test_layer_kernels.py."""
    sources = {path.stem: path.read_text() for path in Path(import_model_module("base").__file__).parent.glob("*.py")}
    assert {name for name, text in sources.items() if "def _process_sequence" in text} == {"jamba", "mamba"}
    assert {name for name, text in sources.items() if "ChunkedKVCache(" in text} == {"cache", "llama4"}
    assert vars(import_model_module("cache").ChunkedKVCache(4)).keys() >= {"chunk_size", "start_position"}


def test_kv_buffers():
    """These are all the fields that describe a cache. test_cached_attention.py checks their meaning."""
    caches, common = import_model_module("cache"), {"keys", "values", "offset"}
    assert vars(caches.KVCache()).keys() == common
    assert vars(caches.RotatingKVCache(4)).keys() - common == {"keep", "max_size", "_idx"}
    assert vars(caches.BatchKVCache([0])).keys() - common == {"left_padding", "_idx", "_right_padding"}
    rotating = vars(caches.BatchRotatingKVCache(4, [0])).keys() - common
    assert rotating == {"left_padding", "max_size", "_idx", "_offset", "rotated", "_lengths"}


def test_model_fixes():
    """YaRN reads the two attributes that are replaced. tests/oracle checks each corrected model."""
    rope, x = import_model_module("rope_utils").YarnRoPE(4), mx.ones((1, 1, 3, 4))
    rope._freqs, rope.mscale = mx.array([1.0, 3.0]), 2.0
    assert mx.allclose(rope(x), 2 * nn.RoPE(4, base=9)(x), atol=1e-6)


def test_lora_modules():
    """A module's behavior follows its class alone, and an attribute that is not an array is no parameter."""
    module = nn.QuantizedLinear(64, 2, bias=False)
    del module["scales"], module["biases"]
    module.weight, module.lora = mx.ones((2, 64)), object()
    patches.replace_class(module, nn.Linear)
    assert module(mx.ones(64)).tolist() == [64, 64]
    assert module.parameters().keys() == {"weight"}


def test_tensor_slices():
    for row_parallel in (nn.ShardedToAllLinear, nn.QuantizedShardedToAllLinear):
        source = inspect.getsource(row_parallel.__call__)
        assert source.index("mx.distributed.all_sum(x, group=self.group)") < source.index('self["bias"]')


def test_pipeline_stages():
    """A model calls whatever is in its list of layers, and finds attributes that are not among its parameters."""
    model, tokens = make_llama(), mx.array([[1]])
    expected, backbone = model(tokens), model.model
    vars(backbone)["norm"] = backbone.pop("norm")
    assert model.layers[0] is backbone["layers"][0]
    assert "norm" not in backbone.parameters()
    assert mx.array_equal(model(tokens), expected)


def test_quantized_cache():
    """Models hand whatever a cache returns to mlx-lm's attention, which they import by name."""
    model, base, received = make_llama(), import_model_module("base"), []
    cache = import_model_module("cache").KVCache()
    cache.update_and_fetch = lambda keys, values: ("keys", "values")
    model.make_cache = lambda: [cache] * 2
    parameters = list(inspect.signature(patches.get_original(base, "scaled_dot_product_attention")).parameters)
    assert parameters == ["queries", "keys", "values", "cache", "scale", "mask", "sinks"]

    def attend(queries, keys, values, **_):
        received.append((keys, values))
        return queries

    with patches.replace_temporarily(base, "scaled_dot_product_attention", attend):
        model(mx.array([[1]]), cache=import_model_module("cache").make_prompt_cache(model))
    assert received == [("keys", "values")] * 2


@pytest.mark.gpu_path
def test_cuda_rules():
    """An array exports its strides, and MLX's layers look the matmuls up on each call."""
    x, matrix = mx.ones((2, 1, 64), mx.bfloat16), mx.quantize(mx.ones((2, 8, 64), mx.bfloat16))
    layer = nn.QuantizedLinear(64, 8)
    layer.weight = mx.concatenate([layer.weight] * 2, axis=1)[:, :8]
    with enforcing_cuda_rules():
        for multiply in (mx.quantized_matmul, mx.gather_qmm):
            assert multiply(x, *matrix).shape == (2, 1, 8)
            with pytest.raises(RuntimeError, match="strided operand"):
                multiply(x, *(part[:, :4] for part in matrix))
        with pytest.raises(RuntimeError, match="strided operand"):
            layer(x)
        with pytest.raises(RuntimeError, match="only the first"):
            mx.quantized_matmul(mx.stack([x, x]), *matrix)


def parse_mlx_vlm(*patterns):
    """Parse modules of mlx-vlm, which take seconds to import."""
    root = Path(find_spec("mlx_vlm").origin).parent
    return [node for each in patterns for path in root.glob(each) for node in ast.walk(ast.parse(path.read_text()))]


@needs_mlx_vlm
@pytest.mark.parametrize("family", ["gemma3", "qwen2_5_vl", "qwen3_vl"])
def test_vision_stub(family):
    """Embedding the inputs needs only `embed_tokens` of the text backbone."""
    functions = [node for node in parse_mlx_vlm(f"models/{family}/{family}.py") if isinstance(node, ast.FunctionDef)]
    [source] = [ast.unparse(node) for node in functions if node.name == "get_input_embeddings"]
    assert set(re.findall(r"language_model\.model\.(\w+)", source)) == {"embed_tokens"}


@needs_mlx_vlm
def test_vlm_language_model():
    """Positions come from the cache if there are deltas, and a decode path that is None is skipped."""
    classes = [node for node in parse_mlx_vlm("models/qwen3_5/language.py") if isinstance(node, ast.ClassDef)]
    [methods] = [node.body for node in classes if node.name == "LanguageModel"]
    [source] = [ast.unparse(node) for node in methods if getattr(node, "name", None) == "__call__"]
    assert "self._position_ids is not None" in source
    assert "self._rope_deltas is None" in source
    assert "batch_invariant_decode = getattr(self, '_batch_invariant_decode', None)" in source
    assert "callable(batch_invariant_decode)" in source


@pytest.mark.long
@needs_mlx_vlm
def test_diffusion_hooks():
    from exo_cli.engine.inference.mlx.diffusion.pipeline import _BLOCK_CLASSES

    nodes = parse_mlx_vlm("models/flux2/**/*.py", "models/z_image/**/*.py", "models/qwen3_vl/language.py")
    assert set(_BLOCK_CLASSES) <= {node.name for node in nodes if isinstance(node, ast.ClassDef)}
    steps = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("scheduler.step")]
    assert steps
    assert all("step_index" in [keyword.arg for keyword in step.keywords] for step in steps)


@pytest.mark.long
def test_deferred_init():
    """Models import without transformers, and the package still works for other code."""
    run_python("""
import sys
from exo_cli.engine.inference.mlx.loading.model_check import STORED_DTYPES
from exo_cli.engine.inference.mlx_lm_imports import import_mlx_lm_full, import_model_module
import_model_module("llama")
assert "transformers" not in sys.modules
from mlx_lm import load
assert load.__module__ == "mlx_lm.utils"
""")


@pytest.mark.long
def test_model_classes():
    from mlx_lm.models import gpt2
    from mlx_lm.utils import _get_classes

    assert _get_classes({"model_type": "gpt2"}) == (gpt2.Model, gpt2.ModelArgs)


@pytest.mark.long
@needs_mlx_vlm
def test_model_remapping():
    assert {"llama", *import_mlx_lm_full("utils").MODEL_REMAPPING} <= list_model_types("mlx_lm")
    assert {"llama", *import_mlx_vlm("utils").MODEL_REMAPPING} <= list_model_types("mlx_vlm")
    assert "bits" not in list_model_types("mlx_lm") | list_model_types("mlx_vlm")


@pytest.mark.long
def test_tokenizer_wrapper():
    source = inspect.getsource(import_mlx_lm_full("tokenizer_utils").TokenizerWrapper.apply_chat_template)
    assert all(name in source for name in ("enable_thinking", "self._chat_template", "self._tokenizer."))


@pytest.mark.long
def test_bytes_to_unicode():
    patches.restore_bytes_to_unicode()
    from transformers.models.gpt2.tokenization_gpt2 import bytes_to_unicode

    assert bytes_to_unicode()[ord(" ")] == "Ġ"


@pytest.mark.skipif(find_spec("scipy_openblas32") is None, reason="needs the cpu extra")
@pytest.mark.long
def test_openblas(tmp_path):
    """The wheel's library takes the standard names, and MLX resolves its matmul at load time."""
    environment = blas.blas_environment(tmp_path, 1)
    assert environment["LD_PRELOAD"].startswith(str(tmp_path))
    program = """
import ctypes, os, mlx.core
address = lambda library: ctypes.cast(library.cblas_sgemm, ctypes.c_void_p).value
assert address(ctypes.CDLL(None)) == address(ctypes.CDLL(os.environ["LD_PRELOAD"].split(":")[0]))
assert (mlx.core.ones((64, 64)) @ mlx.core.ones((64, 64)))[0, 0] == 64
"""
    run_python(program, **environment)


# -- nng, Hypercorn and pydantic --------------------------------------------------------------------------------------


def test_tls_psk():
    secret = Secret(b"canary".ljust(32))
    server_config, client_config = (nng_patches.psk_tls_config(secret, is_server=role) for role in (True, False))
    server = pynng.Pair0(tls_config=server_config, recv_timeout=30_000)
    client = pynng.Pair0(tls_config=client_config, send_timeout=30_000)
    try:
        client.dial(f"tls+tcp://{server.listen('tls+tcp://127.0.0.1:0').local_address}", block=True)
        client.send(b"ping")
        assert server.recv() == b"ping"
    finally:
        nng_patches.close_socket(client)
        nng_patches.close_socket(server)


def test_endpoint_references():
    assert pynng.ffi.string(pynng.lib.nng_version()).startswith(b"1.11."), "nng 1.12 needs no workaround: remove it"
    if sys.platform == "linux":
        assert all(map(nng_patches._load_refcount_api, ("dialer", "listener")))


@pytest.mark.trio
async def test_unsent_messages():
    message = pynng.Message(b"unsent")
    with pynng.Req0() as socket, socket.new_context() as context, trio.move_on_after(0.01):
        await context.asend_msg(message)  # never completes, because there is no peer
    assert message._mem_freed, "pynng no longer leaks the message: remove the workaround"
    nng_patches.reclaim_unsent_message(message)
    assert message.bytes == b"unsent"


def test_http_connection():
    """Every private method that exo overrides or calls still exists, with the same parameters."""
    from exo_serve import worker

    protocol, connection = worker._Http1Protocol.__base__, worker._Connection.__base__
    for name in ("_check_protocol", "_create_stream", "_maybe_recycle", "_send_error_response"):
        ours, theirs = (inspect.signature(getattr(cls, name)).parameters for cls in (worker._Http1Protocol, protocol))
        assert list(ours) == list(theirs)
        assert f"self.{name}(" in inspect.getsource(protocol)
    assert list(inspect.signature(connection._read_data).parameters) == ["self"]
    assert "self._task_group" in inspect.getsource(connection.protocol_send)
    assert 'self.app_put({"type": "http.disconnect"})' in inspect.getsource(worker.HTTPStream.handle)


@pytest.mark.long
def test_pydantic_fast_paths():
    value, update = RunnerLoading(total_layers=2), {"layers_loaded": 1}
    ours, theirs = copy_with(value, update), value.model_copy(update=update)
    slots = [name for cls in type(value).__mro__ for name in vars(cls).get("__slots__", ()) if name != "__weakref__"]
    assert slots
    assert [getattr(ours, name) for name in slots] == [getattr(theirs, name) for name in slots]
    line = '{"index":0,"term":1,"at":"2026-01-01T00:00:00Z","by":{"node":"n"},"event":{"type":"MajorityRequired"}}'
    assert Record.__pydantic_validator__.validate_json(line) == Record.model_validate_json(line)
