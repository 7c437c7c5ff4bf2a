"""Workers embed texts into one shared array, and the parent searches it.

Each worker loads the model itself. transformers maps the weights, so they are in memory once.
This needs `pip install sentence-transformers`. The first run downloads 90 MB from huggingface.co.
"""

from sentence_transformers import SentenceTransformer

import dsm_native as dsm
import dsm_native.mp as mp

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BATCH = 32
PROBLEMS = ["the parcel never arrived", "my card was charged twice", "I forgot my password"]


def load_model():
    global model
    # The parent has downloaded the files.
    model = SentenceTransformer(MODEL, device="cpu", local_files_only=True)


def embed(texts, rows):
    rows[:] = model.encode(texts)


if __name__ == "__main__":
    texts = [f"Ticket {number}: {PROBLEMS[number % 3]}" for number in range(600)]
    model = SentenceTransformer(MODEL, device="cpu")
    query = model.encode("cannot log in")
    vectors = dsm.zeros((len(texts), len(query)), "f4")
    batches = [slice(start, start + BATCH) for start in range(0, len(texts), BATCH)]
    with mp.Pool(initializer=load_model) as pool:
        pool.starmap(embed, [(texts[batch], vectors[batch]) for batch in batches])

    print(f"{len(vectors)} texts; nearest to 'cannot log in': {texts[(vectors @ query).argmax()]}")
    error = abs(vectors[::BATCH] - model.encode(texts[::BATCH])).max()
    print("the same as computed by one process:", error < 1e-5)
