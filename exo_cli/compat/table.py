"""The released names of the stable Python interfaces that have since changed, and their current names.

A key of `RENAMED` is the current module, and its entries take these forms:

    "old": "new"                                  a global of the module
    "old": "other.module:new"                     a global that moved
    "Class.old": "new"                            a method, property or attribute; `Class` is the current name
    "Class.old": ("new", {"old_arg": "new_arg"})  a function or method with renamed keywords; `new` may equal `old`
"""

_MLX = "exo_cli.engine.inference.mlx"
_MOVED_IN_MLX = {
    "batching_check": "generation.batching_check",
    "checkpoint": "loading.checkpoint",
    "decode_batch": "generation.decode_batch",
    "draft_costs": "spec_decode.draft_costs",
    "draft_model": "spec_decode.draft_model",
    "foreign_weights": "loading.foreign_weights",
    "gguf": "gguf_import.conversion",
    "gguf_tokenizer": "gguf_import.tokenizer",
    "gguf_weights": "gguf_import.weights",
    "hidden_states": "spec_decode.hidden_states",
    "kv_cache": "caches.kv_cache",
    "kv_cache_manager": "caches.kv_cache_manager",
    "latent_attention": "loading.latent_attention",
    "loader": "loading.loader",
    "model_check": "loading.model_check",
    "mtp": "spec_decode.mtp",
    "mtp_layer": "spec_decode.mtp_layer",
    "partial_reads": "loading.partial_reads",
    "prefix_cache": "caches.prefix_cache",
    "quantize": "loading.quantize",
    "rank_cache": "caches.rank_cache",
    "rank_timer": "parallel.rank_timer",
    "request": "generation.request",
    "rollback": "spec_decode.rollback",
    "sampler": "generation.sampler",
    "sampling_ops": "generation.sampling_ops",
    "scheduler": "generation.scheduler",
    "shard_loader": "loading.shard_loader",
    "snapshots": "caches.snapshots",
    "speculation": "spec_decode.speculation",
}

# Each of these packages holds modules that used to be in its parent, under the same names.
_SPLIT_OFF = {
    f"{_MLX}.cpu.codegen": "dot_products emitter generator_keys jit object_cache saturation strided",
    f"{_MLX}.cpu.gemm": (
        "block_matmul ggml_formats ggml_matmul ggml_matrix ggml_panels grouped_matmul huge_pages matmul panel_format "
        "panel_matmul"
    ),
    f"{_MLX}.cpu.layers": (
        "attention_layers chunked_attention encoder_ops layer_kernels linear recurrence selective_scan sparse_attention"
    ),
    f"{_MLX}.cpu.runtime": "all_reduce cipher_tasks operation thread_pool",
    f"{_MLX}.cpu.sdpa": (
        "attention attention_blocks attention_operands cached_attention decode_attention kv_buffers kv_quantization "
        "prefill_attention quantized_blocks"
    ),
    "exo_cli.engine.system.filesystem": "file_identity files log_files syntax_errors text",
    "exo_cli.engine.system.gpu": "device_inventory gpus idle_gpus nvidia",
    "exo_cli.engine.system.home": "cluster_files known_peers paths remembered_options",
    "exo_cli.engine.system.machine": (
        "cpu_threads host macos_memory memory_monitor numa power pressure resources thunderbolt wsl"
    ),
    "exo_cli.engine.system.software": (
        "build engine_plugins installation llama_rpc llama_server model_libraries openblas_wheel"
    ),
}

MOVED_MODULES = {
    **{
        f"{package.rpartition('.')[0]}.{name}": f"{package}.{name}"
        for package, names in _SPLIT_OFF.items()
        for name in names.split()
    },
    **{f"{_MLX}.{old}": f"{_MLX}.{new}" for old, new in _MOVED_IN_MLX.items()},
    "exo_cli.columns": "exo_cli.compat.columns",
    "exo_cli.complete": "exo_cli.completion.candidates",
    "exo_cli.desired_state": "exo_cli.cmdutil.placement_file",
    "exo_cli.engine.client.watch": "exo_cli.engine.client.watch_client",
    "exo_cli.engine.core.consensus.membership": "exo_cli.engine.core.consensus.failure_detector",
    "exo_cli.engine.core.experiments": "exo_cli.engine.core.replay.log_editing",
    "exo_cli.engine.core.gguf": "exo_cli.engine.core.models.gguf_header",
    "exo_cli.engine.core.history": "exo_cli.engine.core.replay.history",
    "exo_cli.engine.core.placement.capabilities": "exo_cli.engine.core.placement.capability_match",
    "exo_cli.engine.core.placement.pools": "exo_cli.engine.core.placement.ledger",
    "exo_cli.engine.core.protocol.link_views": "exo_cli.engine.core.protocol.link_json",
    "exo_cli.engine.core.protocol.views": "exo_cli.engine.core.protocol.instance_json",
    "exo_cli.engine.core.scheduler.migration": "exo_cli.engine.core.scheduler.request_migration",
    "exo_cli.engine.core.shards": "exo_cli.engine.core.instance",
    "exo_cli.engine.inference.capabilities": "exo_cli.engine.inference.backend_probe",
    f"{_MLX}.disk_cache.files": "exo_cli.engine.inference.cache_files",
    f"{_MLX}.vision.decoding": "exo_cli.engine.inference.image_decoding",
    "exo_cli.engine.inference.text.checkpoint": "exo_cli.engine.inference.text.partial_response",
    "exo_cli.engine.options": "exo_cli.engine.system.node_options",
    "exo_cli.engine.plugins": "exo_cli.engine.system.software.engine_plugins",
    "exo_cli.engine.probe": "exo_cli.engine.system.hardware",
    "exo_cli.engine.replay.experiments": "exo_cli.engine.replay.debug_modes",
    "exo_cli.engine.replaying": "exo_cli.engine.replay",
    "exo_cli.engine.replaying.trials": "exo_cli.engine.replay.debug_modes",
    "exo_cli.engine.rpc.handlers.capabilities": "exo_cli.engine.core.placement.model_kind",
    "exo_cli.engine.rpc.views": "exo_cli.engine.rpc.node_json",
    "exo_cli.engine_options": "exo_cli.cmdutil.option_flags",
    "exo_cli.input_files": "exo_cli.config.input_files",
    "exo_cli.settings": "exo_cli.config.settings",
    "exo_cli.views": "exo_cli.ui.views",
    "exo_cli.watch": "exo_cli.cmdutil.watch_option",
}

RENAMED: dict[str, dict[str, str | tuple[str, dict[str, str]]]] = {
    "exo_cli.api": {
        "Host.asynchronous": "async_client",
        "Host.command": "command_metadata",
        "Host.hear": "show_progress",
        "Host.bring_up": "wait_until_ready",
        "model_name": "normalize_model_name",
        "keep_alive_seconds": "parse_keep_alive",
        "Host.chosen": "selected_endpoint",
        "Host.machine": "json_output",
        "Host.interrupted": "interrupt_message",
        "Host.config": "paths",
        "Host.follow": ("follow", {"waiting": "stream", "hear": "on_event"}),
        "Message": "JsonObject",
        "PluginFacts": "PluginInfo",
        "PluginInfo.standing": "status",
    },
    "exo_cli.engine.client": {
        "Client.renew": "reconnect",
    },
    "exo_cli.engine.client.async_client": {
        "AsyncClient.asking": "stream",
    },
    "exo_cli.engine.client.endpoint": {
        "Message": "JsonObject",
    },
    "exo_cli.engine.core.cards": {
        "size_of": "parse_optional_size",
    },
    "exo_cli.engine.core.chunks": {
        "STREAMS_AT_ONCE": "MAX_STREAMS_PER_POLL",
        "Chance": "TokenLogprob",
        "Chosen": "SampledTokenLogprob",
    },
    "exo_cli.engine.core.errors": {
        "Refused": "Rejection",
        "Refusing": "RejectionLike",
        "kind_of": "error_class_for_exit_code",
        "first_problem": "format_validation_error",
        "error_for": ("rejection_to_error", {"refusing": "rejection"}),
    },
    "exo_cli.engine.core.events": {
        "DownloadProgress.serves": "has_layers",
    },
    "exo_cli.engine.core.ids": {
        "ClusterId": "builtins:str",
        "derived": "derive_id",
        "AnId": "Identifier",
        "AModelName": "ModelName",
        "instance_id_for": "derive_instance_id",
        "runner_id_for": "make_runner_id",
        "instance_id_in": "instance_id_from_runner_id",
        "ids_in": "extract_ids",
        "model_name_fault": "validate_model_name",
    },
    "exo_cli.engine.core.images": {
        "IMAGE_CHARACTERS": "MAX_IMAGE_CHARS",
    },
    "exo_cli.engine.core.instance": {
        "Shard.part": "partial_layers",
        "Instance.shard_on": "shard_on_node",
        "Instance.shard_of": "shard_for_runner",
        "known_strategy": "validate_strategy",
        "DRAFT_KEYWORDS": "exo_cli.engine.core.placement_options:DRAFT_KEYWORDS",
        "draft_name": ("display_value", {"draft": "value"}),
    },
    "exo_cli.engine.core.placement.memory": {
        name: f"exo_cli.engine.core.placement.ledger:{name}"
        for name in ("NodeMemory", "has_failed_permanently", "headroom_bytes", "node_memory", "spare_cache_bytes")
    },
    "exo_cli.engine.core.invariants.findings": {
        "Findings.in_order": "sorted_by_index",
    },
    "exo_cli.engine.core.models.config_layout": {
        "nemotron_pattern": "list_blocks",
    },
    "exo_cli.engine.core.models.gguf_architectures": {
        "GGUF_ARCHITECTURES": "exo_cli.engine.core.models.gguf_mlx:GGUF_ARCHITECTURES",
        "OUTER_TENSORS": "exo_cli.engine.core.models.gguf_tensors:OUTER_TENSORS",
    },
    "exo_cli.engine.core.models.gguf_config": {
        "UnsupportedGgufError": "exo_cli.engine.core.models.gguf_metadata:UnsupportedGgufError",
    },
    "exo_cli.engine.core.models.vision": {
        "VisionFamily": "exo_cli.engine.core.models.families.record:VisionFamily",
    },
    "exo_cli.engine.core.reducer": {
        "give_another_go": "clear_terminal_failure",
        "note_service": "track_recovery",
        "raise_failures": "record_runner_failure",
        "applied": "apply_to_copy",
    },
    "exo_cli.engine.core.replay.history": {
        "IndexedEvent.record": "to_record",
        "Placed": "IndexedEvent",
        "MOMENTS_KEPT": "MAX_HISTORY_ROWS",
        "Thing": "EntityKey",
        "NOBODY": "UNKNOWN_AUTHOR",
        "NO_TIME": "UNKNOWN_TIME",
        "about": "iter_related_entities",
        "told": ("describe_event", {"is_back": "is_revived"}),
        "row": ("build_event_row", {"placed": "entry"}),
        "History": "EntityHistory",
        "EntityHistory.__init__": ("__init__", {"wanted": "id_prefix", "things": "entities", "left_out": "n_omitted"}),
        "EntityHistory.wanted": "id_prefix",
        "EntityHistory.things": "entities",
        "EntityHistory.left_out": "n_omitted",
        "EntityHistory.see": ("observe", {"placed": "entry"}),
        "EntityHistory.take": ("add_row", {"found": "entities", "moment": "event_row"}),
        "EntityHistory.fill": ("fill_rows", {"rows": "load_rows"}),
        "EntityHistory.of": ("get_rows", {"name": "entity_id"}),
        "EntityHistory.resumes_at": "resume_index",
        "EntityHistory.exact": "best_matches",
    },
    "exo_cli.engine.core.replay.log_editing": {
        "InMemoryLog.see": "observe",
        "InMemoryLog.fold": "apply_event",
        "InMemoryLog.judge": "check_invariants",
        "InMemoryLog.edited": "apply_edits",
        "Recorded": "InMemoryLog",
        "ROUNDS_MAX": "MAX_SHRINK_ROUNDS",
        "Trial": "EditResult",
        "reason_of": "get_finding_signature",
        "tried": ("evaluate_edit", {"recorded": "log"}),
        "shrunk": ("minimize_events", {"recorded": "log"}),
        "first_index": ("find_first_index", {"recorded": "log", "holds": "predicate"}),
    },
    "exo_cli.engine.core.runners": {
        "Value": "exo_cli.engine.core.lib.frozen:FrozenModel",
        "may_follow": "is_valid_transition",
        "changed": ("exo_cli.engine.core.lib.frozen:copy_with", {"told": "updates"}),
        "copy_with": "exo_cli.engine.core.lib.frozen:copy_with",
    },
    "exo_cli.engine.core.sampling": {
        "Sampling.or_else": "with_defaults",
    },
    "exo_cli.engine.core.state": {
        "State.is_all": "is_sole_member",
        "State.ended_unasked": "was_deleted_automatically",
        "State.last_ending": "latest_tombstone",
        "OUTCOMES_KEPT": "MAX_OUTCOMES",
        "ENDINGS_KEPT": "MAX_TOMBSTONES",
        "without_times": "strip_unhashed_fields",
    },
    "exo_cli.engine.core.tasks": {
        "OPEN": "ACTIVE_TASK_STATUSES",
        "PLAIN": "exo_cli.engine.core.sampling:DEFAULT_SAMPLING",
        "KINDS": "GENERATION_TYPES_BY_KIND",
        "GENERATIONS": "GENERATION_TYPES",
        "runner_of": "get_task_runner_id",
        "SCHEMA_CHARACTERS": "MAX_SCHEMA_CHARS",
        "Checkpoint": "PartialResponse",
        "DEFAULT_SAMPLING": "exo_cli.engine.core.sampling:DEFAULT_SAMPLING",
    },
    "exo_cli.engine.core.tools": {
        "ToolParams.offered": "enabled_tools",
        "Offer": "ToolParams",
    },
    "exo_cli.engine.core.topology": {
        "changed_enough": "is_significant_change",
    },
    "exo_cli.engine.inference": {
        "CalledOffError": "OperationCancelledError",
        "Own": "RunnerOptions",
        "Setting": "EngineConfig",
        "Loaded": "LoadResult",
        "Piece": "TextDelta",
        "Result": "GenerationResult",
        "Made": "EngineOutput",
        "engines_here": "available_engines",
        "engine_for": "create_engine",
        "Engine.begin": "add_request",
        "Engine.seats": "max_concurrent_requests",
        "SupportsDraftModel": "exo_cli.compat.engine_protocols:SupportsDraftModel",
        "SupportsEncryptedRing": "exo_cli.compat.engine_protocols:SupportsEncryptedRing",
        "SupportsRdma": "exo_cli.compat.engine_protocols:SupportsRdma",
    },
    "exo_cli.engine.inference.scripted": {
        "Played": "ScriptOutput",
        "ScriptedEngine.begin": "add_request",
        "ScriptedEngine.seats": "max_concurrent_requests",
    },
    "exo_cli.engine.replay.debug_modes": {
        "EVENT": "EVENT_ADAPTER",
        "at_of": "parse_timestamp",
        "recorded": "load_log",
        "trial": "check_edited_log",
        "shrink": ("shrink_log", {"wanted": "query"}),
        "bisect": ("bisect_log", {"wanted": "query"}),
    },
    "exo_cli.engine.store.models": {
        "OFFLINE_VARIABLES": "exo_cli.engine.store.hub_source:OFFLINE_VARIABLES",
        "file_selection": "exo_cli.engine.store.lookup:file_selection",
        "hashing_error": "exo_cli.engine.store.hashing:hashing_error",
    },
    "exo_cli.manual": {
        "CHECKOUT": "REPO_ROOT",
        "MENDS": "REGENERATE_COMMAND",
        "EXAMPLES": "SCRIPTING_GUIDE",
        "GENERAL": "TOPIC_PAGES",
        "Kind": "CompletionKind",
        "KINDS": "COMPLETION_KINDS",
        "tree": "build_root_command",
        "children": "iter_subcommands",
        "summary": "command_summary",
        "choices": "parameter_choices",
        "options": "visible_options",
        "arguments": "visible_arguments",
        "completion_table": "render_completion_table",
        "page": "render_command_page",
        "pages": "render_command_pages",
        "texts": "render_generated_files",
        "exit_code_faults": "validate_exit_code_page",
    },
    "exo_cli.ui.chat_output": {
        "AnswerWriter.has_begun": "has_output",
        "AnswerWriter.chunk": "write_text",
        "AnswerWriter.think": "write_reasoning",
        "AnswerWriter.call": "write_tool_call",
        "AnswerWriter.about": "metadata",
    },
    "exo_cli.ui.console": {
        "Console.is_typed": "stdin_is_tty",
        "Console.piped": ("read_stdin", {"most_bytes": "max_bytes"}),
        "Console.typed": "read_lines",
        "Console.say": "info",
        "Console.redraws": "can_redraw",
        "Console.error": ("error", {"machine": "as_json"}),
        "Console.read_stdin": ("read_stdin", {"most_bytes": "max_bytes"}),
    },
    "exo_cli.ui.output": {
        "Message": "JsonObject",
        "OutputPrinter.takes_summary": "allows_summary",
        "OutputPrinter.is_cut": "truncates_lines",
        "OutputPrinter.format_among": "resolve_format",
        "OutputPrinter.show_word": "show_field",
        "OutputPrinter.lines": "show_json_lines",
        "OutputPrinter.picked": "select_fields",
        "OutputPrinter.show_list": ("show_list", {"nothing": "empty_message"}),
    },
    "exo_cli.ui.views": {
        "label_model_fields": "exo_cli.compat.views:label_model_fields",
        "said": "format_cell",
        "shown": "field_formatter",
        "size": "size_formatter",
        "ranges": "format_layer_ranges",
        "runner_status": "format_runner_status",
        "table": "build_table",
        "cell": "format_field",
        "fields": "build_item_table",
        "line_name": "format_resource_name",
        "progress_line": "format_instance_progress",
        "place_line": "format_placement",
        "plan_line": "format_dry_run",
        "force_line": "format_force_warning",
        "chat_figures": "format_chat_stats",
        "KIND_OF_PLAN": "PLACEMENT_OPTION",
        "ON_NODE": "NODE_MODEL",
        "FOUND": "MODEL_SEARCH_RESULT",
    },
}
