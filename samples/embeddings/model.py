"""A sentence encoder on onnxruntime. Its files come from the Hugging Face Hub, once."""

import json
from pathlib import Path

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download
from numpy.typing import NDArray
from tokenizers import Tokenizer

NAME = "Xenova/all-MiniLM-L6-v2"
TOKENS_MAX = 256  # as in sentence-transformers; the rest of a text is ignored


class Encoder:
    def __init__(self) -> None:
        steps = json.loads(Path(hf_hub_download(NAME, "tokenizer.json")).read_bytes())
        steps["truncation"]["max_length"] = TOKENS_MAX
        steps["padding"] = None  # The file pads every text to 128 tokens.
        tokenizer = Tokenizer.from_str(json.dumps(steps))
        # `compile` came with tokenizers 1.0, and transformers installs an earlier version.
        self._tokenizer = tokenizer.compile() if hasattr(tokenizer, "compile") else tokenizer
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # The server has a process for each core.
        path = hf_hub_download(NAME, "onnx/model.onnx")
        self._session = onnxruntime.InferenceSession(path, options)

    def encode(self, texts: list[str]) -> NDArray[np.float32]:
        """Return a row of 384 numbers for each text. Each row has the length 1."""
        tokens = [self._tokenizer.encode(each).ids for each in texts]
        ids = np.zeros((len(tokens), max(map(len, tokens))), np.int64)
        mask = np.zeros_like(ids)
        for row, each in enumerate(tokens):
            ids[row, : len(each)] = each
            mask[row, : len(each)] = 1
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        [states] = self._session.run(None, inputs)
        sums = (states * mask[:, :, None].astype(np.float32)).sum(axis=1)
        vectors: NDArray[np.float32] = sums / np.linalg.norm(sums, axis=1, keepdims=True)
        return vectors
