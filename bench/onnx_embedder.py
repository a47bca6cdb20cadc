"""The peer of `bench.embeddings`: ONNX Runtime in float32, with sentence-transformers' batching and pooling.

This runs in an environment of its own. `serve FOLDER` answers `/v1/embeddings` on a free port, which it prints.
`embed FOLDER FILE` prints the vector of each line.
"""

import base64
import json
import os
import sys
from collections.abc import Callable, Sequence
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy as np
import onnxruntime
from tokenizers import Tokenizer

MAX_TOKENS, BATCH_TOKENS = 256, 1024


def load(folder: Path) -> Callable[[Sequence[str]], np.ndarray]:
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.enable_truncation(MAX_TOKENS)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = len(os.sched_getaffinity(0)) if sys.platform == "linux" else 0
    session = onnxruntime.InferenceSession(folder / "onnx" / "model.onnx", options)

    def embed(texts: Sequence[str]) -> np.ndarray:
        token_ids = [tokenizer.encode(text).ids for text in texts]
        pending = sorted(range(len(texts)), key=lambda index: -len(token_ids[index]))
        vectors = {}
        while pending:
            width = len(token_ids[pending[0]])
            batch, pending = pending[: BATCH_TOKENS // width], pending[BATCH_TOKENS // width :]
            ids = np.array([token_ids[index] + [0] * (width - len(token_ids[index])) for index in batch])
            mask = (ids > 0).astype(np.int64)
            [hidden] = session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})
            sums = np.einsum("bld,bl->bd", hidden, mask.astype(np.float32))
            vectors |= zip(batch, sums / np.linalg.norm(sums, axis=1, keepdims=True), strict=True)
        return np.stack([vectors[index] for index in range(len(texts))])

    return embed


def serve(embed: Callable[[Sequence[str]], np.ndarray]) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["input"]
            data = [{"embedding": base64.b64encode(vector.tobytes()).decode()} for vector in embed(texts)]
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"data": data}).encode())

    server = HTTPServer(("127.0.0.1", 0), Handler)
    print(server.server_port, flush=True)
    server.serve_forever()


if __name__ == "__main__":
    mode, model_folder, *files = sys.argv[1:]
    if mode == "serve":
        serve(load(Path(model_folder)))
    else:
        for row in load(Path(model_folder))(Path(*files).read_text().splitlines()):
            print(json.dumps({"embedding": row.tolist()}))
