"""Stands in for sentence-transformers, without PyTorch: each model is all-MiniLM-L6-v2 on onnxruntime."""

import functools
from collections import defaultdict

import numpy as np
import onnxruntime
from huggingface_hub import hf_hub_download, try_to_load_from_cache
from tokenizers import Tokenizer

MODEL = "Xenova/all-MiniLM-L6-v2"
DIMENSIONS = 384
BATCH_TEXTS_MAX = 64


class SentenceTransformer:
    def __init__(self, _model=None, **_options):
        self.tokenizer, self.session = load_model()

    def encode(self, texts, **_options):
        """One vector of length 1 for each text."""
        tokens = [self.tokenize(text) for text in texts]

        # A batch of texts with equally many tokens needs no padding.
        rows_by_length = defaultdict(list)
        for row, ids in enumerate(tokens):
            rows_by_length[len(ids)].append(row)

        vectors = np.empty((len(texts), DIMENSIONS), np.float32)
        for rows in rows_by_length.values():
            for first in range(0, len(rows), BATCH_TEXTS_MAX):
                batch = rows[first : first + BATCH_TEXTS_MAX]
                vectors[batch] = self.embed(np.array([tokens[row] for row in batch], np.int64))
        return vectors

    def tokenize(self, text):
        encoding = self.tokenizer.encode(text)
        return encoding.ids[: sum(encoding.attention_mask)]

    def embed(self, ids):
        inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
        [states] = self.session.run(["last_hidden_state"], inputs)
        means = states.mean(axis=1)
        return means / np.linalg.norm(means, axis=1, keepdims=True)


@functools.cache
def load_model():
    # More threads would take the CPU from the nodes.
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1

    session = onnxruntime.InferenceSession(model_file("onnx/model.onnx"), options)
    return Tokenizer.from_file(model_file("tokenizer.json")), session


def model_file(name):
    return try_to_load_from_cache(MODEL, name) or hf_hub_download(MODEL, name)
